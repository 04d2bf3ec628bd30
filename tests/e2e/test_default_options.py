"""Daemons that get no `--executor`, as a user's do not, choose an engine for each format."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from pxd.executors.executor_choice import list_candidates

from .daemons import Daemon, Status, serving_on, wait_for

QUESTION = "What is 17 + 25?"


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def list_engines(status: Status) -> set[str]:
    """Return the engines of all stages, once a model is split over two nodes."""
    stages = (stage for node in status["nodes"] for stage in node["stages"])
    return {stage["executor"] for stage in stages} if serving_on(2)(status) else set()


def test_first_start_splits_both_formats_and_keeps_its_measurement(
    tmp_path: Path, demo_gguf: str, stack: ExitStack
) -> None:
    def start(name: str, **options: str) -> Daemon:
        daemon = Daemon(tmp_path, name, "--max-layers", "4", chooses_executor=True, **options)
        stack.callback(daemon.end)
        return daemon

    anna = start("anna", demo=demo_gguf)
    ben = start("ben", join=anna.ticket())
    assert list_engines(ben.wait_status(serving_on(2), "the GGUF file is split")) == {"llama.cpp"}
    assert ben.answer(QUESTION) == "42"

    # The built-in model is in safetensors, whose engine a CPU measures only now.
    pinned = anna.pxd("pin", "demo")
    assert pinned.returncode == 0, pinned.stderr
    best = {list_candidates()[0]}
    ben.wait_status(lambda status: list_engines(status) == best, "the best engine serves it")
    assert ben.answer(QUESTION) == "42"

    measured = anna.data_dir / "hardware.json"
    wait_for(lambda: '"is_provisional": true' not in measured.read_text(), "anna has measured")
    anna.end()
    anna.start()
    assert anna.answer(QUESTION) == "42"
    assert anna.log.count("benchmarking this machine") == 1
