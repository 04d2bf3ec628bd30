"""Fuzz every parser: python -m tests.checks.fuzz --minutes 10"""

import argparse
import faulthandler
import gzip
import hashlib
import logging
import sys
import time
import traceback
from concurrent.futures import ProcessPoolExecutor
from typing import NamedTuple

from tests.fuzz import model_files, outputs
from tests.fuzz.limits import OverLimit, parse_within_limits, warm_up
from tests.fuzz.mutate import Mutator
from tests.fuzz.target import Target
from tests.fuzz.targets import all_targets

STUCK_S = 300
"""After this long on one input the process ends: no signal handler can interrupt compiled code."""
DEEP_SHARE = 30
"""How much more time the targets for outputs and model files get. Most others only decode."""


class Outcome(NamedTuple):
    target: str
    inputs: int
    refused: int
    seconds: float
    failures: tuple[str, ...]


def fuzz(name: str, seed: int, seconds: float) -> Outcome:
    """Fuzz one parser for that long. The first input that fails in each place is saved."""
    logging.disable(logging.CRITICAL)
    [target] = [target for target in all_targets() if target.name == name]
    warm_up(target)
    regressions = list(target.read_regressions().values())
    mutator = Mutator(seed, target.examples, regressions)
    failures: dict[str, str] = {}
    inputs = 0
    refused = 0
    began = time.monotonic()
    while inputs <= len(regressions) or time.monotonic() - began < seconds:
        data = regressions[inputs] if inputs < len(regressions) else mutator.next()
        inputs += 1
        faulthandler.dump_traceback_later(STUCK_S, exit=True)
        try:
            if not parse_within_limits(target, data):
                refused += 1
        except (Exception, OverLimit) as error:  # noqa: BLE001 - these are what is looked for
            kind = f"{type(error).__name__} in {_locate(error)}"
            if kind not in failures:
                failures[kind] = f"{kind}: {str(error)[:120]}; saved as {_save(target, data)}"
    faulthandler.cancel_dump_traceback_later()
    took = time.monotonic() - began
    return Outcome(name, inputs, refused, took, tuple(failures.values()))


def _locate(error: BaseException) -> str:
    """Return the innermost function of pxd that was running."""
    location = "the target"
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_globals.get("__name__", "").startswith("pxd."):
            location = frame.f_code.co_qualname
    return location


def _save(target: Target, data: bytes) -> str:
    """Keep an input where the suite replays it, and return the path."""
    path = target.findings_directory / f"{hashlib.sha256(data).hexdigest()[:8]}.gz"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(gzip.compress(data, mtime=0))
    return str(path)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/check fuzz",
        description="Feeds generated inputs to every parser of untrusted bytes; anything but the "
        "refusal it promises is a failure, as is time or memory out of proportion to the input.",
        epilog="example: scripts/check fuzz --minutes 10 --jobs 2",
    )
    parser.add_argument("--minutes", type=float, default=10, help="altogether")
    parser.add_argument("--seed", type=int, default=0, help="another seed, other inputs")
    parser.add_argument("--jobs", type=int, default=2, help="processes at once")
    parser.add_argument("--only", default="", help="targets whose name contains this")
    options = parser.parse_args()
    names = [target.name for target in all_targets() if options.only in target.name]
    if not names:
        parser.error(f"no target is called {options.only!r}")
    deep = {target.name for target in (*model_files.targets(), *outputs.targets())}
    shares = [DEEP_SHARE if name in deep else 1 for name in names]
    total_s = 60 * options.minutes * min(options.jobs, len(names))
    seconds = [total_s * share / sum(shares) for share in shares]
    num_inputs = 0
    failed = False
    print(f"{'parser':<32} {'inputs':>8} {'refused':>8} {'µs each':>8}")
    with ProcessPoolExecutor(options.jobs) as pool:
        for outcome in pool.map(fuzz, names, [options.seed] * len(names), seconds):
            num_inputs += outcome.inputs
            each = outcome.seconds / outcome.inputs * 1e6
            print(f"{outcome.target:<32} {outcome.inputs:>8} {outcome.refused:>8} {each:>8.0f}")
            for failure in outcome.failures:
                failed = True
                print(f"  FAILED {failure}")
            sys.stdout.flush()
    print(f"{num_inputs} inputs, {'failures above' if failed else 'no failure'}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
