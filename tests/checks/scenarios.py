"""Run whole nodes through a household's day, in virtual time. Exits 1 after any fault.

scripts/check scenarios 0-199          these seeds, a line each
scripts/check scenarios 17 -v          what happened; -vv adds the daemons' logs
scripts/check scenarios 17 --shrink    the few events that make it fail, and their timeline
scripts/check scenarios 0-199 --record keep their loads and tokens read again as the new totals
scripts/check scenarios tests/simulation/scenarios/*.json
"""

import argparse
import json
import os
import signal
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from time import process_time

import msgspec
import pytest
from huggingface_hub import HfApi  # noqa: F401 (imported once, before the forks)
from msgspec.structs import replace

from tests.models.fake_hub import local_hub
from tests.simulation.household import Household
from tests.simulation.scenario import Scenario, make_scenario

MAX_CPU_S = 180
TOTALS = Path(__file__).parents[1] / "simulation" / "seeds.json"
ONE_MOVE = {"loads": 4, "tokens read again": 35_000}
TOLERANCE = 1.05
"""Any change of timing decides some races anew. So totals may grow by this, and by `ONE_MOVE`."""


class Result(msgspec.Struct):
    faults: dict[str, str]
    counts: dict[str, int]
    seconds: float
    cpu_s: float
    trace: str
    """A digest of the timeline."""


def run(scenario: Scenario, verbosity: int = 0) -> Result:
    """Play a scenario in a fork, so that it leaves nothing behind for the next one."""
    with tempfile.TemporaryDirectory() as directory:
        result_file = Path(directory, "result.json")
        if child := os.fork():
            _, status = os.waitpid(child, 0)
            if not result_file.exists():
                return Result({"cannot-go-on": f"the fork ended with {status}"}, {}, 0, 0, "")
            return msgspec.json.decode(result_file.read_bytes(), type=Result)
        try:
            result_file.write_bytes(
                msgspec.json.encode(_play(scenario, Path(directory), verbosity))
            )
        except Exception:  # noqa: BLE001 (the fork must not return)
            traceback.print_exc()
        finally:
            os._exit(0)


def _play(scenario: Scenario, root: Path, verbosity: int) -> Result:
    signal.signal(signal.SIGVTALRM, lambda *_: sys.exit(f"it takes over {MAX_CPU_S} s of CPU"))
    signal.setitimer(signal.ITIMER_VIRTUAL, MAX_CPU_S, 1)
    patch = pytest.MonkeyPatch()
    patch.setenv("HOME", str(root))
    patch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(root / "cache"))
    with local_hub({}, patch) as hub:
        house = Household(scenario, root, hub, verbosity)
        judge = house.judge
        try:
            house.play()
        except (Exception, SystemExit):  # noqa: BLE001 (it becomes a fault)
            judge.fault("cannot-go-on", traceback.format_exc(-2))
    return Result(
        judge.faults, judge.counts, house.world.now, process_time(), judge.trace.hexdigest()[:12]
    )


def shrink(scenario: Scenario, fault: str) -> Scenario:
    """Leave out ever smaller runs of events, as long as the `fault` stays."""
    size = len(scenario.events)
    while size := size // 2:
        for start in reversed(range(0, len(scenario.events), size)):
            events = scenario.events[:start] + scenario.events[start + size :]
            if fault in run(replace(scenario, events=events)).faults:
                scenario = replace(scenario, events=events)
    return scenario


def _read_scenarios(names: list[str]) -> Iterator[tuple[str, Scenario]]:
    for name in names:
        if name.endswith(".json"):
            yield Path(name).stem, msgspec.json.decode(Path(name).read_bytes(), type=Scenario)
        else:
            first, _, last = name.partition("-")
            for seed in range(int(first), int(last or first) + 1):
                yield f"seed {seed}", make_scenario(seed)


def play_requested() -> None:
    """Answer each name on the standard input with a line of JSON, which has its faults."""
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # Scenarios may print.
    for line in sys.stdin:
        [(_, scenario)] = _read_scenarios([line.strip()])
        print(json.dumps(run(scenario).faults), file=replies, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/check scenarios",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="+", metavar="SEED|FIRST-LAST|FILE")
    parser.add_argument("-v", dest="verbosity", action="count", default=0)
    parser.add_argument("--shrink", action="store_true")
    parser.add_argument("--record", action="store_true")
    options = parser.parse_args()
    if os.environ.get("PYTHONHASHSEED") != "0":  # The order of sets must repeat.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    results = []
    seeds = {}
    for name, scenario in _read_scenarios(options.names):
        result = run(scenario, options.verbosity)
        results.append(result)
        if name.startswith("seed ") and not result.faults:
            seeds[name] = {key: result.counts.get(key, 0) for key in ONE_MOVE}
            if options.record:
                _record(name, seeds[name])
        outcome = "FAILED" if result.faults else "ok"
        print(f"{name}: {outcome}, trace {result.trace}, {_summarize([result])}", flush=True)
        for kind, text in result.faults.items():
            print(f"    {kind}: {text}", flush=True)
        if result.faults and options.shrink:
            scenario = shrink(scenario, next(iter(result.faults)))
            run(scenario, verbosity=1)
        if options.verbosity or options.shrink:
            print(msgspec.json.encode(scenario).decode(), flush=True)
    num_failed = sum(1 for result in results if result.faults)
    print(f"{num_failed} of {len(results)} failed; {_summarize(results)}")
    recorded = json.loads(TOTALS.read_text())
    return 0 if _check_totals(seeds, recorded) and not num_failed else 1


def _record(name: str, counts: dict[str, int]) -> None:
    """Save one seed's counts at once, so that an interrupted run loses nothing."""
    recorded = json.loads(TOTALS.read_text()) | {name: counts}
    seeds = sorted(recorded, key=lambda seed: int(seed.removeprefix("seed ")))
    lines = ",\n".join(f'"{seed}": {json.dumps(recorded[seed])}' for seed in seeds)
    TOTALS.write_text(f"{{\n{lines}\n}}\n")


def _check_totals(seeds: dict[str, dict[str, int]], recorded: dict[str, dict[str, int]]) -> bool:
    """Return whether these seeds together cost no more than is recorded for them."""
    names = [name for name in seeds if name in recorded]
    is_within = True
    for key, slack in ONE_MOVE.items():
        total = sum(seeds[name][key] for name in names)
        before = sum(recorded[name][key] for name in names)
        if total > TOLERANCE * before + slack:
            worse = (name for name in names if seeds[name][key] > TOLERANCE * recorded[name][key])
            print(f"over budget: {total} {key} instead of {before}; see {', '.join(worse)}")
            is_within = False
    return is_within


def _summarize(results: list[Result]) -> str:
    counts = sum((Counter(result.counts) for result in results), Counter())
    hours = sum(result.seconds for result in results) / 3600
    cpu_s = sum(result.cpu_s for result in results)
    parts = (f"{count} {name}" for name, count in sorted(counts.items()))
    return ", ".join((f"{hours:.2f} h in {cpu_s:.1f} s of CPU", *parts))


if __name__ == "__main__":
    sys.exit(main())
