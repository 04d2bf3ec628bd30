"""What a machine says after it was restored from a backup without its models."""

import shutil

import trio

from tests.models.files import write_random


async def test_a_restored_machine_names_a_model_whose_manifest_another_has(clock, home):
    anna = home.anna
    await anna.pull(own := write_random(home.root / "own"))
    await trio.sleep(120)
    assert not home.ben.copy("own").layer_ranges
    assert not anna.cluster.problem_of("inventory")
    await anna.stop()
    shutil.rmtree(anna.files.store)
    await anna.start()
    await trio.sleep(120)
    assert "files of own are gone" in anna.cluster.problem_of("inventory")
    assert not home.ben.cluster.problem_of("inventory")
    await anna.pull(own)
    await trio.sleep(120)
    assert not anna.cluster.problem_of("inventory")
