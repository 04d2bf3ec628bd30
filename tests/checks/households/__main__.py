"""Takes simulated households from `pxd join` through the events of a month.

Each runs real daemons on priced cards, with a sparse file of the model that `pxd search`
recommends. An agent works and a guest chats, while a laptop sleeps, all machines restart, and a
game takes a card. The exit code is 1 if pxd breaks one of its promises.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import httpx
import psutil
from rich.console import Console
from rich.table import Table

from pxd.settings import ExecutorChoice
from scripts.packaging.install_llama_cpp import Unavailable
from tests.checks import netns
from tests.checks.households.computer import NAMES, Computer, Failure, parse_household
from tests.checks.households.household import Household, Row
from tests.checks.households.month import Month
from tests.checks.households.second_model import SecondModel
from tests.checks.households.stand_in import find_stand_in
from tests.models.fake_hub import Hub
from tests.simulated_card.build import build_card

WITH_SECOND_MODEL = "rtx-5070-ti,m4-16=qwen3.8:27b"
WITH_DEFAULT_ENGINES = "rtx-4090"
# The longest come first. Two name a model, since the recommended one would not need their laptop.
HOUSEHOLDS = (
    "rtx-3060+rtx-4060,m4-16=gemma4:31b",
    WITH_SECOND_MODEL,
    "m4-16,m4-16,m4-16",
    "m4-max-128,m4-max-128",
    "rtx-3090,strix-halo-128",
    "rtx-3060:64",
    WITH_DEFAULT_ENGINES,
)
SPEEDUP = 30
"""A pass takes its price divided by this. pxd's own timers run in real time."""
RAM_PER_JOB = 5 << 30
DISK_PER_JOB = 10 << 30
SCRATCH = "/var/tmp"  # /tmp may be in RAM.
LEGEND = """\
guest:  the price of a file's passes beside a guest's answer, relative to alone
reread: the most tokens that a turn computed again, unless stages had moved
memory: the peak, as a share of what the fullest device offers"""

_interrupted = threading.Event()


def simulate(household: str) -> Row:
    """Run a household in a temporary directory. After a problem, its logs are kept."""
    row = Row(household)
    with tempfile.TemporaryDirectory(prefix="pxd-household-", dir=SCRATCH) as root:
        _run(Path(root), row)
        if row.problems:
            logs = Path(tempfile.mkdtemp(prefix="pxd-household-logs-"))
            for home in Path(root, "homes").iterdir():
                for log in home.glob("pxd/*.log*"):
                    shutil.copy(log, logs / f"{home.name}-{log.name}")
            print(f"The logs of {household} are in {logs}", file=sys.stderr)
    return row


def _simulate_unless_interrupted(household: str) -> Row:
    """After Ctrl-C, a pool's worker still gets the jobs that were queued for it."""
    if _interrupted.is_set():
        raise KeyboardInterrupt
    try:
        return simulate(household)
    except KeyboardInterrupt:
        _interrupted.set()
        raise


def _run(root: Path, row: Row) -> None:
    hardware, _, model = row.household.partition("=")
    machines = parse_household(hardware)
    executor: ExecutorChoice = "auto" if hardware == WITH_DEFAULT_ENGINES else "llama.cpp"
    with ExitStack() as stack:
        hub_host, *hosts = stack.enter_context(netns.lan(["hub", *NAMES[: len(machines)]]))
        hub = stack.enter_context(hub_host.call(Hub, {}, hub_host.ip))
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        stack.callback(hub.shutdown)
        computers = []
        for host, machine in zip(hosts, machines, strict=True):
            computers.append(Computer(root, host, machine, hub.endpoint, SPEEDUP, executor))
            stack.callback(computers[-1].power_off)
        home = Household(computers, row)
        second_model = None
        if row.household == WITH_SECOND_MODEL:
            second_model = SecondModel(home, hub, root / "homes" / "hub")
        try:
            home.set_up(root / "model", model)
            Month(home, second_model).run()
        except (Failure, httpx.HTTPError, subprocess.TimeoutExpired, TimeoutError) as error:
            row.problems.append(str(error) or repr(error))
            home.say(f"PROBLEM: {row.problems[-1]}")
        home.say("done")


def _count_affordable_jobs() -> int:
    """A household waits for about half of its time, so two share a core."""
    by_cores = 2 * (os.cpu_count() or 1)
    by_ram = int(psutil.virtual_memory().available // RAM_PER_JOB)
    by_disk = shutil.disk_usage(SCRATCH).free // DISK_PER_JOB
    return max(1, min(by_cores, by_ram, by_disk))


def print_table(rows: list[Row]) -> None:
    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0))
    for title in ("household", "model", "layers", "context", "guest", "reread", "memory", ""):
        table.add_column(title, overflow="fold")
    for row in rows:
        table.add_row(
            row.household.partition("=")[0].replace(",", ",\n").replace("+", "+\n"),
            row.model.replace(":", " "),
            "\n".join(map(str, row.stages)),
            f"{row.context:,}",
            f"{row.guest_slowdown:.1f}",
            str(row.num_reread),
            f"{row.peak_memory_share:.0%}",
            "FAIL" if row.problems else "ok",
        )
    Console().print(table)
    print(f"\n{LEGEND}")
    for row in rows:
        for problem in row.problems:
            print(f"\n{row.household}: {problem}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/households", description=__doc__)
    parser.add_argument(
        "households",
        nargs="*",
        default=HOUSEHOLDS,
        metavar="HOUSEHOLD",
        help="machines of `pxd plan --machines`, with commas between them, a plus between a PC's "
        "cards, and its GiB of RAM after a colon; =MODEL replaces the recommended model "
        f"(default: {' '.join(HOUSEHOLDS)})",
    )
    parser.add_argument("--jobs", type=int, help="households at once (default: as many as fit)")
    arguments = parser.parse_args()
    try:
        for household in arguments.households:
            hardware, _, model = household.partition("=")
            parse_household(hardware)
            if model:
                find_stand_in(model)
        build_card()
    except ValueError as error:
        parser.error(str(error))
    except Unavailable as error:
        parser.error(f"there is no simulated card: {error}")
    if reason := netns.why_not():
        parser.error(reason)
    with ProcessPoolExecutor(arguments.jobs or _count_affordable_jobs()) as pool:
        rows = list(pool.map(_simulate_unless_interrupted, arguments.households))
    print_table(rows)
    if any(row.problems for row in rows):
        sys.exit(1)


if __name__ == "__main__":
    main()
