"""Checks each installed engine on this machine's NVIDIA GPU, and prints one table."""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event

import msgspec
from rich.console import Console
from rich.table import Table
from rich.text import Text

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.records import LLAMA_CPP
from pxd.executors.environments import describe_versions, is_installed, resolve_worker_python
from tests.checks.bench.bench import say
from tests.checks.gpu.device import Gpu, open_gpu
from tests.checks.gpu.parts import NODE_GIB, OUTCOME_FILE, PARTS, Outcome
from tests.support.processes import POLL_S, Program

KINDS = ("sglang", LLAMA_CPP, "torch")
"""SGLang begins, because it takes longest."""
PART_TIMEOUT_S = 540


def run_part(kind: str, part: str, root: Path, card: str, is_cancelled: Event) -> Outcome:
    directory = root / f"{kind}-{part}"
    directory.mkdir()
    command = [sys.executable, "-u", "-m", "tests.checks.gpu.parts", kind, part, str(directory)]
    started = time.monotonic()
    # Some parts load llama.cpp themselves, which may need PyTorch's CUDA libraries.
    _, environment = resolve_worker_python(LLAMA_CPP) if kind == LLAMA_CPP else ("", {})
    log = root / f"{directory.name}.log"
    program = Program(part, [*command, card], log, environment=environment)
    while program.running and time.monotonic() < started + PART_TIMEOUT_S:
        if is_cancelled.wait(POLL_S):
            break
    has_ended = not program.running
    program.stop()
    outcome = Outcome("FAILED", "it did not end in time")
    if has_ended:
        outcome = Outcome("FAILED", program.tail().rpartition("\n")[2])
    with suppress(FileNotFoundError):  # It has crashed.
        outcome = msgspec.json.decode((directory / OUTCOME_FILE).read_bytes(), type=Outcome)
    say(f"{kind}, {part}: {outcome.state} after {time.monotonic() - started:.0f} s")
    if outcome.state != "FAILED":
        shutil.rmtree(directory)
    return outcome


def why_skipped(kind: str, gpu: Gpu) -> str:
    if not is_installed(kind):
        return "it is not installed"
    return (
        "the simulated card runs only llama.cpp" if gpu.is_simulated and kind != LLAMA_CPP else ""
    )


def print_table(outcomes: Mapping[tuple[str, str], Outcome]) -> None:
    table = Table("engine", "check", "result", "", box=None, pad_edge=False)
    for (kind, part), outcome in outcomes.items():
        table.add_row(EXECUTOR_KINDS[kind].title, part, outcome.state, Text(outcome.detail))
    Console().print(table)


def main() -> int:
    parser = argparse.ArgumentParser("scripts/check gpu", description=__doc__)
    names = [*KINDS, *PARTS]
    parser.add_argument("only", nargs="*", metavar="NAME", help=f"only these: {', '.join(names)}")
    parser.add_argument("--card", default="", help="use a simulated card, such as rtx-5090")
    given = parser.parse_args()
    if unknown := set(given.only).difference(names):
        parser.error(f"no such engine or check: {', '.join(sorted(unknown))}")
    kinds = [kind for kind in KINDS if kind in given.only] or KINDS
    parts = [part for part in PARTS if part in given.only] or list(PARTS)
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    root = Path(tempfile.mkdtemp(prefix="pxd-check-gpu-"))
    outcomes: dict[tuple[str, str], Outcome] = {}
    try:
        gpu = open_gpu(given.card, root, computes=True)
        print(gpu.title)
        jobs = []
        for kind in kinds:
            if reason := why_skipped(kind, gpu):
                outcomes[kind, "all"] = Outcome("skipped", reason)
                continue
            print(f"{EXECUTOR_KINDS[kind].title}: {describe_versions(kind)}", flush=True)
            jobs += [(kind, part) for part in parts if part != "cuts" or kind == LLAMA_CPP]
        # A part has up to two daemons, and the engine alone beside them.
        num_fitting = gpu.free_bytes() // (3 * NODE_GIB << 30)
        is_cancelled = Event()
        with ThreadPoolExecutor(
            max(1, min(num_fitting, len(os.sched_getaffinity(0)) * 2 // 3))
        ) as pool:
            try:
                results = pool.map(lambda job: run_part(*job, root, given.card, is_cancelled), jobs)
                outcomes = dict(zip(jobs, results, strict=True)) | outcomes
            finally:
                is_cancelled.set()
    finally:
        has_failed = any(outcome.state == "FAILED" for outcome in outcomes.values())
        if not has_failed:
            shutil.rmtree(root)
    print_table(outcomes)
    if has_failed:
        print(f"The logs are in {root}.")
    return has_failed or all(outcome.state == "skipped" for outcome in outcomes.values())


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        sys.exit(main())
    sys.exit(130)
