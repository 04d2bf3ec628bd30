"""What a machine says after it was restored from a backup without its models."""

import shutil

import trio

from pxd.cluster.model_entry import ModelEntry
from pxd.store.lost_models import explain_lost_model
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


def test_a_lost_created_model_is_to_be_created_again():
    advice = explain_lost_model(ModelEntry(stamp=2, name="tutor", current="a"))
    assert "`pxd create tutor` gets them again" in advice
