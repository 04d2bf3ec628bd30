"""Three daemons, one of which has the model, and no hub: the others get what they need from it."""

import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from pxd.models.formats.safetensors import read_header
from tests.models.adapters import write_mlx
from tests.models.files import flip
from tests.support.tiny_models import make_tiny_model

from .daemons import Daemon, serving_on

pytestmark = pytest.mark.slow

NAMES = ("anna", "ben", "carl")
MODEL = "acme/tiny"
BLOBS = "pxd-models/blobs/" + "?" * 64
QUESTION = "What is 17 + 25?"
COMMIT = "c0ffee" * 6 + "c0ff"


def hub_cache(home: Path, model: Path | None) -> dict[str, str]:
    """The environment of a machine that cannot reach the hub; its cache has `model` or nothing."""
    repository = home / "hub" / "models--acme--tiny"
    if model is not None:
        shutil.copytree(model, repository / "snapshots" / COMMIT)
        (repository / "refs").mkdir()
        (repository / "refs" / "main").write_text(COMMIT)
    return {"HF_HOME": str(home), "HF_HUB_OFFLINE": "1"}


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_tiny_model("llama", tmp_path_factory.mktemp("models") / "tiny", shards=2)


@pytest.fixture(scope="module")
def three(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Daemon]]:
    root = tmp_path_factory.mktemp("three")
    daemons: list[Daemon] = []
    try:
        for name in NAMES:
            there = model if name == "ben" else None
            environment = hub_cache(root / f"home-{name}", there)
            join = daemons[0].ticket() if daemons else None
            options = ("--max-layers", "2", "--model", MODEL)
            daemons.append(Daemon(root, name, *options, join=join, environment=environment))
        for daemon in daemons:
            daemon.wait_status(serving_on(3), "served by three nodes")
        yield daemons
    finally:
        for daemon in daemons:
            daemon.end()


def test_model_fetched_from_a_peer_gives_the_output_of_mlx_lm(
    three: list[Daemon], model: Path
) -> None:
    answers = [daemon.answer(QUESTION, max_tokens=12) for daemon in three]
    assert answers == [reference(model)] * 3


def reference(model: Path) -> str:
    """What mlx-lm answers on one machine."""
    command = [sys.executable, "-m", "tests.e2e.reference", str(model), "12", QUESTION]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    [[expected]] = json.loads(done.stdout.splitlines()[-1])
    return str(expected["text"])


def test_list_shows_files_per_node_and_rm_refuses_a_served_model(three: list[Daemon]) -> None:
    listed = json.loads(three[2].pxd("list", "--json").stdout)
    assert {name: MODEL in files for name, files in listed["files"].items()} == dict.fromkeys(
        NAMES, True
    )
    refused = three[2].pxd("rm", MODEL)
    assert refused.returncode == 1
    assert "`pxd stop acme/tiny` first" in refused.stderr


def test_an_adapter_answers_like_the_model_that_mlx_lm_fuses(
    three: list[Daemon], model: Path, tmp_path: Path
) -> None:
    adapter, fused = write_mlx(tmp_path / "sql", model), tmp_path / "fused"
    command = [
        sys.executable,
        "-m",
        "tests.support.without_torch",
        "mlx_lm",
        "fuse",
        "--model",
        str(model),
    ]
    paths = ["--adapter-path", str(adapter), "--save-path", str(fused)]
    subprocess.run([*command, *paths], check=True, capture_output=True, timeout=300)
    done = three[1].pxd("pull", MODEL, "--adapter", str(adapter))
    assert done.returncode == 0, done.stderr
    done = three[1].pxd("pin", "sql")
    assert done.returncode == 0, done.stderr
    answers = [daemon.answer(QUESTION, max_tokens=12, model="sql") for daemon in three]
    assert answers == [reference(fused)] * 3
    assert answers[0] != three[0].answer(QUESTION, max_tokens=12, model="tiny")
    assert three[0].pxd("stop", "sql").returncode == 0


def test_pull_gets_intact_shards_despite_a_peers_corrupt_copy(
    three: list[Daemon], model: Path
) -> None:
    """As a disk flips them: in files that were described and hashed before, with no new time."""
    anna, ben, carl = three
    done = anna.pxd("pull", MODEL)
    assert done.returncode == 0, done.stderr
    rotten = ben.data_dir.parent / "home-ben" / "hub" / "models--acme--tiny" / "snapshots" / COMMIT
    flip_all(rotten)
    done = carl.pxd("pull", MODEL)
    flip_all(rotten)
    assert done.returncode == 0, done.stderr
    [stored] = [entry for entry in carl.status()["stored"] if entry["name"] == MODEL]
    kept = carl.data_dir / "pxd-models" / "views" / stored["revision"]
    for shard in model.glob("*.safetensors"):
        assert (kept / shard.name).read_bytes() == shard.read_bytes()


def flip_all(directory: Path) -> None:
    """One byte of each tensor."""
    for path in directory.glob("*.safetensors"):
        header = read_header(path)
        head = path.stat().st_size - sum(info.nbytes for info in header.values())
        for info in header.values():
            flip(path, head + info.data_offsets[1] - 1, secretly=True)


def test_killed_node_keeps_its_blobs_and_clears_scratch_on_restart(three: list[Daemon]) -> None:
    carl = three[2]
    before = {path: path.stat().st_mtime_ns for path in carl.data_dir.glob(BLOBS)}
    carl.signal(signal.SIGKILL)
    carl.process.wait()
    # What an executor had on disk, whose daemon could not tidy up after it.
    left = carl.data_dir / "scratch" / "pxd-executor-0123456789abcdef" / "view"
    left.mkdir(parents=True)
    carl.start()
    assert carl.url
    assert not left.exists()
    carl.wait_status(serving_on(3), "served by three nodes again")
    assert {path: path.stat().st_mtime_ns for path in carl.data_dir.glob(BLOBS)} == before
