"""The command line of scripts/check chaos."""

import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
import trio
import typer

from tests.checks.fault_injection import report
from tests.checks.fault_injection.bit_flips import flip_bits
from tests.checks.fault_injection.cluster import NAMES
from tests.checks.fault_injection.faults import DESCRIPTIONS
from tests.checks.fault_injection.run import ChaosOptions, run
from tests.checks.fault_injection.schedule import CAPACITIES, KINDS
from tests.checks.fault_injection.served_model import ServedModel, served
from tests.checks.fault_injection.signals import until_stopped
from tests.checks.fault_injection.testbed import testbed
from tests.support.errors import BenchError, messages

EXAMPLES = """
Examples

  scripts/check chaos --minutes 3 --seed 7      four nodes, eight clients, three minutes

  scripts/check chaos --minutes 10 --seed 7 --nodes 6

  scripts/check chaos --minutes 0.1             little else than flipped bits

  scripts/check chaos --seed 7 --dry            only show the schedule of faults

Exit code 0: no completion was wrong or lost, and nothing leaked; 1: something was; 2: there was
no cluster to begin with.
"""

app = typer.Typer(add_completion=False, rich_markup_mode=None)


@app.command(epilog=EXAMPLES)
def main(
    minutes: Annotated[float, typer.Option(min=0.1, help="How long to inject faults.")] = 3.0,
    seed: Annotated[int, typer.Option(help="The same seed gives the same schedule.")] = 0,
    nodes: Annotated[int, typer.Option(min=min(CAPACITIES), max=max(CAPACITIES))] = 4,
    clients: Annotated[int, typer.Option(min=1, help="How many stream at a time.")] = 8,
    model: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH",
            exists=True,
            help="A GGUF file, or a directory to copy in float32. Default: the bundled model.",
        ),
    ] = None,
    executor: Annotated[
        str | None,
        typer.Option(
            metavar="llama.cpp|mlx|torch",
            help="Default: llama.cpp; mlx for safetensors.",
        ),
    ] = None,
    flips: Annotated[bool, typer.Option(help="Flip bits afterwards, on two nodes.")] = True,
    json: Annotated[Path | None, typer.Option(metavar="FILE", help="Write the report.")] = None,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the logs, also of a good run.")
    ] = False,
    dry: Annotated[bool, typer.Option("--dry", help="Only show the schedule.")] = False,
) -> None:
    """Run real daemons on this machine, stream completions from all of them, and inject faults by a
    seed: killed daemons and executors, frozen ones, partitions, resets, gaps, lost packets,
    drains, joins and leaves, copied identities, another model, other weights, full disks. Every
    completion is compared with that of an undisturbed run. Then bits are flipped in an executor's
    memory and in files: each must be noticed, named and repaired."""
    options = ChaosOptions(seed=seed, minutes=minutes, nodes=nodes, clients=clients)
    if dry:
        for fault in options.faults(KINDS):
            names = ", ".join(NAMES[index] for index in fault.indices)
            print(f"{fault.at:7.1f} s  {DESCRIPTIONS[fault.kind]} {names} {fault.lasting:g} s")
        return
    root = Path(tempfile.mkdtemp(prefix="pxd-chaos-"))
    with served(model, executor) as taken:
        code = _chaos(options, taken, root, json, flips=flips)
    if code == 0 and not keep:
        shutil.rmtree(root)
    else:
        print(f"logs are in {root}", file=sys.stderr)
    raise typer.Exit(code)


def _chaos(
    options: ChaosOptions, taken: ServedModel, root: Path, json: Path | None, *, flips: bool
) -> int:
    result: report.Report | None = None
    failed = False
    try:
        with testbed(root, options.names) as found:
            result = trio.run(until_stopped, partial(run, options, taken, found, root))
        if flips and result is not None:
            done = trio.run(until_stopped, partial(flip_bits, root / "flips", taken.executor))
            result = None if done is None else msgspec.structs.replace(result, flips=done)
    except* BenchError as group:
        failed = True
        print("\n".join(messages(group)), file=sys.stderr)
    if failed:
        return 2
    if result is None:
        return 130
    print("\n".join(report.lines(result)))
    if json:
        json.write_bytes(msgspec.json.format(msgspec.json.encode(result), indent=1))
    return 0 if result.passed else 1


if __name__ == "__main__":
    sys.exit(app())
