"""The command line of scripts/check kills."""

import shutil
import sys
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
import trio
import typer

from tests.checks.fault_injection import kill_report
from tests.checks.fault_injection.cluster import NAMES
from tests.checks.fault_injection.killing import KillResults, kill_all
from tests.checks.fault_injection.served_model import served
from tests.checks.fault_injection.signals import until_stopped
from tests.checks.fault_injection.testbed import Testbed, testbed
from tests.checks.fault_injection.victims import DESCRIPTIONS, KINDS, LAYOUTS, Layout
from tests.support.errors import BenchError, messages

EXAMPLES = "\n\n".join(
    (
        "Kinds",
        *(f"  {kind:<14} {words}" for kind, words in DESCRIPTIONS.items()),
        "Exit code 0: every completion that had time to finish was right, and nothing "
        "leaked; 1: not so; 2: there was no cluster, or a signal ended the run.",
    )
)

app = typer.Typer(add_completion=False, rich_markup_mode=None)


@app.command(epilog=EXAMPLES)
def main(
    times: Annotated[int, typer.Option(min=1, help="Kills of each kind.")] = 10,
    seed: Annotated[int, typer.Option(help="Another seed, other victims.")] = 0,
    clients: Annotated[int, typer.Option(min=1, help="How many stream at a time.")] = 8,
    only: Annotated[
        list[str] | None, typer.Option(metavar="KIND", help="These kinds; may be repeated.")
    ] = None,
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
    json: Annotated[Path | None, typer.Option(metavar="FILE", help="Write the report.")] = None,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the logs, also of a good run.")
    ] = False,
) -> None:
    """Kill nodes and executors under load, one at a time, where another pipeline can take over.
    Reports how long clients waited once the failure was detectable, and for what. One kind has no
    other pipeline: there the node comes back after ten seconds."""
    if unknown := set(only or ()) - set(DESCRIPTIONS):
        raise typer.BadParameter(f"no such kind: {', '.join(sorted(unknown))}", param_hint="--only")
    wanted = only or KINDS
    found = []
    code = 0
    with served(model, executor) as taken:
        for layout in LAYOUTS:
            kinds = [kind for kind in layout.kinds if kind in wanted]
            if kinds:
                run = partial(kill_all, layout, kinds, times, seed, clients, taken)
                killed = _kill(layout, run, keep=keep)
                code = max(code, 2 if killed is None else 0)
                found += [killed] if killed else []
    reports = [each for killed in found for each in killed.reports]
    problems = [words for killed in found for words in killed.problems]
    print("\n".join([*kill_report.lines(reports), *problems]))
    if json:
        json.write_bytes(msgspec.json.format(msgspec.json.encode(found), indent=1))
    bad = problems or not all(each.passed for each in reports)
    raise typer.Exit(max(code, 1 if bad else 0))


def _kill(
    layout: Layout, run: Callable[[Testbed], Awaitable[KillResults]], *, keep: bool
) -> KillResults | None:
    """None if there was no cluster. Raises `typer.Exit` if a signal ended it."""
    root = Path(tempfile.mkdtemp(prefix="pxd-kills-"))
    killed, stopped = None, False
    try:
        with testbed(root, NAMES[: len(layout.capacities)]) as found:
            killed = trio.run(until_stopped, partial(run, found))
            stopped = killed is None
    except* BenchError as group:
        print("\n".join(messages(group)), file=sys.stderr)
    good = killed and not killed.problems and all(each.passed for each in killed.reports)
    if good and not keep:
        shutil.rmtree(root)
    else:
        print(f"logs are in {root}", file=sys.stderr)
    if stopped:
        raise typer.Exit(2)
    return killed


if __name__ == "__main__":
    sys.exit(app())
