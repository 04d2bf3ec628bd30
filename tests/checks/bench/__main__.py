"""The command line of scripts/bench."""

import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Annotated

import httpx
import msgspec
import typer

import pxd
from tests.checks.bench import (
    card,
    llama,
    load,
    memory,
    one_node,
    planning,
    report,
    speculation,
    split,
)
from tests.checks.bench.bench import DTYPE, Bench, say
from tests.checks.bench.convert import MODELS
from tests.support.errors import BenchError

SECTIONS: dict[str, tuple[str, Callable[[Bench], None]]] = {
    "one": ("one node and mlx_lm.server", one_node.run),
    "split": ("two and three nodes, and mlx.launch", split.run),
    "memory": ("memory: proportional set size, and RSS", memory.run),
}
FAILURES = (BenchError, httpx.HTTPError, subprocess.SubprocessError, OSError, ExceptionGroup)
PACKAGES = ("mlx", "mlx-lm")
EXAMPLES = """
Examples

  scripts/bench                    all comparisons with mlx-lm

  scripts/bench --quick            fewer and smaller measurements, in a few minutes

  scripts/bench --only one         one node against mlx_lm.server

  scripts/bench --model DIR        the comparisons for users, with a real model

  scripts/bench --json bench.json  also write every sample as JSON

  scripts/bench plan               planning time for up to 1,000 nodes

  scripts/bench speculation MODEL  what speculative decoding gains, on one node and on two

  scripts/bench llama FILE         pxd beside llama.cpp's server, with a GGUF file

  scripts/bench llama --split MODEL   a real model in two halves, beside RPC

  scripts/bench card               agents and a guest on a priced card, beside llama-server

  scripts/bench card --machines m4-16,m4-16,m4-16   a split on priced cards, beside RPC

  scripts/bench load FILE          how long a request waits for its model, beside llama.cpp
"""

app = typer.Typer(add_completion=False, rich_markup_mode=None)
app.command()(planning.plan)
app.command()(speculation.speculation)
app.command()(llama.llama)
app.command()(card.card)
app.command()(load.load)


def _parse_sections(only: str) -> list[str]:
    sections = [section.strip() for section in only.split(",")] if only else list(SECTIONS)
    unknown = [section for section in sections if section not in SECTIONS]
    if unknown:
        known = ", ".join(f"{section} ({what})" for section, (what, _) in SECTIONS.items())
        raise typer.BadParameter(f"no measurement {', '.join(unknown)}; there are {known}")
    return sections


@app.callback(invoke_without_command=True, epilog=EXAMPLES)
def main(
    context: typer.Context,
    only: Annotated[str, typer.Option(metavar="NAMES", help="Any of: one,split,memory.")] = "",
    quick: Annotated[bool, typer.Option("--quick", help="Fewer and smaller measurements.")] = False,
    json: Annotated[Path | None, typer.Option(metavar="FILE", help="Write all samples.")] = None,
    model: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            exists=True,
            file_okay=False,
            resolve_path=True,
            help="Measure this model instead of ones with random weights.",
        ),
    ] = None,
    cache: Annotated[
        Path, typer.Option(metavar="DIR", help="Where models are made and kept.")
    ] = MODELS,
) -> None:
    """Benchmark pxd against its baselines, in turns, with the same models and prompts.

    one: one node and mlx_lm.server. split: two and three nodes, and mlx.launch. memory: the
    memory of one node and of mlx_lm.server.
    """
    # Unwind on SIGTERM, so that child processes are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if context.invoked_subcommand is None:
        sections = _parse_sections(only)
        bench = Bench(root=Path(), models=cache, quick=quick, real=model)
        raise typer.Exit(_bench(sections, bench, json))


def _bench(sections: list[str], bench: Bench, json: Path | None) -> int:
    with tempfile.TemporaryDirectory(prefix="pxd-bench-") as root:
        bench.root = Path(root)
        seconds = {section: _run_section(bench, section) for section in sections}
    _print(bench, sections)
    if json:
        found = report.Report(
            machine=report.machine(),
            versions=_versions(),
            seconds=seconds,
            rows=bench.rows,
            skipped=bench.skipped,
        )
        json.write_bytes(msgspec.json.format(msgspec.json.encode(found), indent=1))
    return 1 if bench.failed else 0


def _run_section(bench: Bench, section: str) -> float:
    what, run = SECTIONS[section]
    say(f"==> {section}: {what}")
    began = time.monotonic()
    try:
        run(bench)
    except FAILURES as error:
        # The other sections can still run.
        bench.fail(section, what, f"{type(error).__name__}: {error}")
    took = time.monotonic() - began
    say(f"    {took:.0f} s")
    return took


def _versions() -> dict[str, str]:
    return {"pxd": pxd.__version__} | {name: version(name) for name in PACKAGES}


def _print(bench: Bench, sections: list[str]) -> None:
    versions = ", ".join(f"{name} {number}" for name, number in _versions().items())
    weights = bench.real.name if bench.real else f"toy models and random weights in {DTYPE}"
    print(f"\n{versions}; {report.machine()}; {weights}")
    print("medians; ratios are how many times better, taken in turns, with their extremes")
    for section in sections:
        what, _ = SECTIONS[section]
        print(f"\n{section}: {what}")
        for line in report.lines([row for row in bench.rows if row.section == section]):
            print(line)
        for left_out in bench.skipped:
            if left_out.section == section:
                print(f"  skipped: {left_out.what}: {left_out.why}")
    if not bench.real:
        print("\nTargets")
        for line in report.target_lines(bench.rows):
            print(line)


if __name__ == "__main__":
    sys.exit(app())
