"""Judge which checkpoints the scheduler keeps, on made-up workloads. Exits 1 if totals have grown.

scripts/check checkpoints                       the recorded seeds; a few minutes each
scripts/check checkpoints 21 --only 'small disk'  these runs, with the turns that reread much
scripts/check checkpoints 21 22 --record        keep their totals

reread   tokens that an unbounded cache would not have computed
long     requests that reread over 4,096
passes   chunks of prompts
copies   checkpoints saved
written  GB on one stage's disk
lost_s   the rereads at the home's speed, the copies, and the waits for the disk
"""

import argparse
import itertools
import json
import random
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from tests.checks.checkpoints.blind_workloads import BLIND_WORKLOADS
from tests.checks.checkpoints.pipeline import HOMES, CountingPipeline, Home
from tests.checks.checkpoints.workloads import HOUSEHOLDS, SCRIPTS, build_events

TOTALS = Path(__file__).with_name("totals.json")
TOLERANCES = {"reread": 1.1, "passes": 1.05, "copies": 1.1, "written": 1.1, "lost_s": 1.1}
"""The counts repeat exactly, but any change of policy decides some close calls anew."""
DISK_SLOTS = {"no disk": 0, "small disk": 1200, "large disk": 12_000}
"""The small one holds one long conversation."""

Totals = dict[str, dict[str, int]]
"""By group of runs, and by column."""


def classify(home: Home) -> str:
    if home.whole:
        return "whole"
    return "tight" if home.checkpoints < 8 else "roomy"


def list_runs(seed: int) -> Iterator[tuple[str, Home, str]]:
    """Yield the group, the home and the workload of each run."""
    dice = random.Random(seed)
    workloads = itertools.cycle(dice.sample(list(HOUSEHOLDS), len(HOUSEHOLDS)))
    for home in dice.sample(HOMES, len(HOMES)):
        for workload in itertools.islice(workloads, 3):
            yield f"homes, {classify(home)}", home, workload
    with_gpu = [home for home in HOMES if home.speeds[0] > 100]
    for whole, count, disk in itertools.product((False, True), (2, 4, 8, 64), DISK_SLOTS):
        home = dice.choice([home for home in with_gpu if home.whole == whole])
        requests = min(count, home.requests)
        home = replace(home, checkpoints=count, slots=DISK_SLOTS[disk], requests=requests)
        yield disk, home, next(workloads)
    yield "crowd", max(HOMES, key=lambda home: home.requests), "crowd"
    for workload in BLIND_WORKLOADS | SCRIPTS:
        for kind in ("whole", "tight", "roomy"):
            home = dice.choice([home for home in HOMES if classify(home) == kind])
            yield workload, home, workload
    tight = dice.choice([home for home in with_gpu if classify(home) == "tight"])
    for slots in DISK_SLOTS.values():
        yield "long day", replace(tight, slots=slots), "long day"


def measure(seed: int, only: str) -> Totals:
    totals: dict[str, Counter[str]] = defaultdict(Counter)
    for index, (group, home, workload) in enumerate(list_runs(seed)):
        name = f"{seed}.{index} [{group}] {home.title}, {home.checkpoints} checkpoints: {workload}"
        if only not in name:
            continue
        pipeline = CountingPipeline(home)
        totals[f"{seed}: {group}"].update(pipeline.play(build_events(workload, f"{seed}.{index}")))
        if only:
            print(name)
            for number, turn in enumerate(pipeline.turns):
                if turn.num_reread > 1000:
                    print(f"    request {number} ({turn.ask.label}) rereads {turn.num_reread}")
    return {
        group: {column: round(count) for column, count in counts.items()}
        for group, counts in totals.items()
    }


def compare(totals: Totals, recorded: Totals) -> bool:
    """Print the totals, and the recorded ones that differ. Return whether all are in budget."""
    is_within = True
    for group, counts in sorted(totals.items()):
        before = recorded.get(group, counts)
        cells = []
        for column, count in counts.items():
            change = "" if count == before[column] else f" (was {before[column]})"
            if column in TOLERANCES and count > TOLERANCES[column] * before[column] + 1:
                change += " OVER BUDGET"
                is_within = False
            cells.append(f"{column} {count}{change}")
        print(f"{group:30}", ", ".join(cells))
    return is_within


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/check checkpoints",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("seeds", nargs="*", type=int, default=[21, 22], metavar="SEED")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--only", default="", metavar="TEXT")
    mode.add_argument("--record", action="store_true")
    options = parser.parse_args()
    recorded = {} if options.only else json.loads(TOTALS.read_text())
    totals: Totals = {}
    for seed in options.seeds:
        totals |= measure(seed, options.only)
    is_within = compare(totals, recorded)
    if options.record:
        groups = sorted((recorded | totals).items())
        lines = ",\n".join(f'"{group}": {json.dumps(counts)}' for group, counts in groups)
        TOTALS.write_text(f"{{\n{lines}\n}}\n")
    return 0 if is_within or options.record else 1


if __name__ == "__main__":
    sys.exit(main())
