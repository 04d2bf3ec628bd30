"""Takes simulated households from `pxd join` to a coding agent's afternoon.

Each runs real daemons on simulated GPUs, pins a stand-in of the model that `pxd search` recommends,
and serves an agent from 30,000 to 62,000 tokens while a guest chats. A machine leaves and returns,
and the model is unloaded. The exit code is 1 if an owner would have noticed a problem.
"""

import argparse
import shutil
import sys
import tempfile
from pathlib import Path

from rich.console import Console
from rich.table import Table

from scripts.packaging.install_llama_cpp import Unavailable
from tests.checks import netns
from tests.checks.households.afternoon import NAMES, Row, run_household
from tests.checks.households.computer import Hardware, parse_hardware
from tests.simulated_card.build import build_card

HOUSEHOLDS = (
    "rtx-3060:64",
    "rtx-4090",
    "rtx-5070-ti,m4-16",
    "m4-16,m4-16,m4-16",
    "rtx-3090,strix-halo-128",
    "m4-max-128,m4-max-128",
)
LEGEND = """\
reread: the most tokens that one turn computed again, normally / after a break
memory: the peak, as a share of what the fullest device offers"""


def parse_household(text: str) -> list[Hardware]:
    """Parse a comma-separated list of machines. Raises `ValueError`."""
    machines = [parse_hardware(machine) for machine in text.split(",")]
    if len(machines) > len(NAMES):
        raise ValueError(f"a household has at most {len(NAMES)} machines")
    return machines


def simulate(machines: list[Hardware]) -> Row:
    """Run a household in a temporary directory. After a problem, its logs are kept."""
    # /tmp may be in RAM, and a household stores up to 15 GB.
    with tempfile.TemporaryDirectory(prefix="pxd-household-", dir="/var/tmp") as root:
        row = run_household(Path(root), machines)
        if row.problems:
            logs = Path(tempfile.mkdtemp(prefix="pxd-household-logs-"))
            for home in Path(root, "homes").iterdir():
                for log in home.glob("pxd/*.log"):
                    shutil.copy(log, logs / f"{home.name}-{log.name}")
            print(f"The daemons' logs are in {logs}", file=sys.stderr)
    return row


def print_table(rows: dict[str, Row]) -> None:
    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0))
    for title in ("household", "model", "layers", "context", "reread", "reloads", "memory", ""):
        table.add_column(title, overflow="fold")
    for household, row in rows.items():
        table.add_row(
            household.replace(",", ",\n"),
            row.model.replace(":", " "),
            "\n".join(map(str, row.stages)),
            f"{row.context:,}",
            f"{row.reread_tokens} / {row.reread_after_break}",
            str(row.num_reloads),
            f"{row.peak_memory_share:.0%}",
            "FAIL" if row.problems else "ok",
        )
    Console().print(table)
    print(f"\n{LEGEND}")
    for household, row in rows.items():
        for problem in row.problems:
            print(f"\n{household}: {problem}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/households", description=__doc__)
    parser.add_argument(
        "households",
        nargs="*",
        default=HOUSEHOLDS,
        metavar="HOUSEHOLD",
        help="machines of `pxd plan --machines`, with commas between them and a PC's GiB of RAM "
        f"after a colon (default: {' '.join(HOUSEHOLDS)})",
    )
    try:
        households = {text: parse_household(text) for text in parser.parse_args().households}
        build_card()
    except ValueError as error:
        parser.error(str(error))
    except Unavailable as error:
        parser.error(f"there is no simulated card: {error}")
    if reason := netns.why_not():
        parser.error(reason)
    rows = {}
    for text, machines in households.items():
        print(f"==> {text}", file=sys.stderr)
        rows[text] = simulate(machines)
    print_table(rows)
    if any(row.problems for row in rows.values()):
        sys.exit(1)


if __name__ == "__main__":
    main()
