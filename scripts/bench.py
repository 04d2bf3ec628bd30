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
from platformdirs import user_cache_path

import pxd
from scripts.benchmarks import (
    card,
    groups,
    head,
    hop,
    links,
    llama,
    load,
    long_prompts,
    memory,
    one_node,
    planning,
    prefix_cache,
    report,
    speculation,
    split,
)
from scripts.benchmarks.bench import DTYPE, Bench, say
from scripts.benchmarks.errors import BenchError

SECTIONS: dict[str, tuple[str, str, Callable[[Bench], None]]] = {
    "a": ("one", "one node and mlx_lm.server", one_node.run),
    "b": ("split", "two and three nodes, and mlx.launch", split.run),
    "c": ("hop", "one hop and a bare TLS socket", hop.run),
    "d": ("prefix", "prefix cache: a hit and a miss", prefix_cache.run),
    "e": ("links", "slow links", links.run),
    "f": ("head", "the head with an executor that does nothing", head.run),
    "g": ("memory", "memory: proportional set size, and RSS", memory.run),
    "j": ("long", "long prompts, on several nodes and of coding agents", long_prompts.run),
}
FOR_REAL_MODELS = "a,b,d,e,g,j"
MODELS = user_cache_path("pxd") / "bench"
FAILURES = (BenchError, httpx.HTTPError, subprocess.SubprocessError, OSError, ExceptionGroup)
PACKAGES = ("mlx", "mlx-lm")
EXAMPLES = """
Examples

  scripts/bench                    everything, in about an hour on 2 cores

  scripts/bench --quick            fewer and smaller measurements, in a few minutes

  scripts/bench --only a,d         one node against mlx_lm.server; the prefix cache

  scripts/bench --model DIR        the comparisons for users, with a real model

  scripts/bench --json bench.json  also write every sample as JSON

  scripts/bench plan               planning time for up to 1,000 nodes

  scripts/bench speculation MODEL  what speculative decoding gains, on one node and on two

  scripts/bench groups DIR         two nodes as a group against one, and what pxd chooses

  scripts/bench llama FILE         pxd beside llama.cpp's server, with a GGUF file

  scripts/bench card               the same on a simulated card: what the host adds to a token

  scripts/bench load FILE          how long a request waits for its model, beside llama.cpp
"""

app = typer.Typer(add_completion=False, rich_markup_mode=None)
app.command()(planning.plan)
app.command()(speculation.speculation)
app.command()(groups.groups)
app.command()(llama.llama)
app.command()(card.card)
app.command()(load.load)


def _letters(only: str) -> list[str]:
    letters = [letter.strip() for letter in only.split(",")] if only else list(SECTIONS)
    unknown = [letter for letter in letters if letter not in SECTIONS]
    if unknown:
        known = ", ".join(f"{letter} ({what})" for letter, (_, what, _) in SECTIONS.items())
        raise typer.BadParameter(f"no measurement {', '.join(unknown)}; there are {known}")
    return letters


@app.callback(invoke_without_command=True, epilog=EXAMPLES)
def main(
    context: typer.Context,
    only: Annotated[str, typer.Option(metavar="a,b,…", help="Run only these of a to j.")] = "",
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

    (a) one node and mlx_lm.server; (b) two and three nodes, and mlx.launch; (c) a hop; (d) the
    prefix cache; (e) slow links; (f) the head; (g) memory; (j) long prompts.
    """
    # Unwind on SIGTERM, so that child processes are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if context.invoked_subcommand is None:
        letters = _letters(only or (FOR_REAL_MODELS if model else ""))
        bench = Bench(root=Path(), models=cache, quick=quick, real=model)
        raise typer.Exit(_bench(letters, bench, json))


def _bench(letters: list[str], bench: Bench, json: Path | None) -> int:
    with tempfile.TemporaryDirectory(prefix="pxd-bench-") as root:
        bench.root = Path(root)
        seconds = {letter: _section(bench, letter) for letter in letters}
    _print(bench, letters)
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


def _section(bench: Bench, letter: str) -> float:
    section, what, run = SECTIONS[letter]
    say(f"==> ({letter}) {what}")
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


def _print(bench: Bench, letters: list[str]) -> None:
    versions = ", ".join(f"{name} {number}" for name, number in _versions().items())
    weights = bench.real.name if bench.real else f"toy models and random weights in {DTYPE}"
    print(f"\n{versions}; {report.machine()}; {weights}")
    print("medians; ratios are how many times better, taken in turns, with their extremes")
    for letter in letters:
        section, what, _ = SECTIONS[letter]
        print(f"\n({letter}) {what}")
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
