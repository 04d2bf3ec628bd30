"""Daemons that get no `--executor`, as a user's do not, choose an engine for each format."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from pxd.executors.executor_choice import list_candidates

from .daemons import Daemon, Status, wait_for

QUESTION = "What is 17 + 25?"


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def wait_for_engines(daemon: Daemon, model: str) -> list[str]:
    """Return the engines of a model's two stages, once they are ready."""

    def list_engines(status: Status) -> list[str]:
        stages = (stage for node in status["nodes"] for stage in node["stages"])
        return [s["executor"] for s in stages if (s["model"], s["state"]) == (model, "ready")]

    return list_engines(daemon.wait_status(lambda s: len(list_engines(s)) == 2, "it is split"))


def test_first_start_splits_both_formats_and_keeps_its_measurement(
    tmp_path: Path, demo_gguf: str, stack: ExitStack
) -> None:
    def start(name: str, **options: str) -> Daemon:
        daemon = Daemon(tmp_path, name, "--max-layers", "4", chooses_executor=True, **options)
        stack.callback(daemon.end)
        return daemon

    anna = start("anna", demo=demo_gguf)
    ben = start("ben", join=anna.ticket())
    assert wait_for_engines(ben, Path(demo_gguf).stem) == ["llama.cpp"] * 2
    assert ben.answer(QUESTION) == "42"

    # The built-in model is in safetensors, whose engine a CPU measures only now.
    pinned = anna.pxd("pin", "demo")
    assert pinned.returncode == 0, pinned.stderr
    assert wait_for_engines(ben, "demo") == [list_candidates()[0]] * 2
    assert ben.answer(QUESTION, model="demo") == "42"

    measured = anna.data_dir / "hardware.json"
    wait_for(lambda: '"is_provisional": true' not in measured.read_text(), "anna has measured")
    anna.end()
    anna.start()
    assert anna.answer(QUESTION, model="demo") == "42"
    assert anna.log.count("benchmarking this machine") == 1
