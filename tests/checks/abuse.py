"""The command line of scripts/check abuse."""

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

from tests.checks.fault_injection import abuse, hostile_key
from tests.checks.fault_injection.abuse import AbuseOptions
from tests.checks.fault_injection.cluster import NAMES
from tests.checks.fault_injection.signals import until_stopped
from tests.checks.fault_injection.testbed import Testbed, testbed
from tests.support.errors import BenchError, messages

EXAMPLES = """
Examples

  scripts/check abuse                 half a minute of each kind of client, two of a hostile key

  scripts/check abuse --seconds 0     only the hostile key

  scripts/check abuse --seconds 180 --memory 0.33

Exit code 0: all responses were right, and nothing leaked; 1: not so; 2: there was no cluster.
"""


app = typer.Typer(add_completion=False, rich_markup_mode=None)


@app.command(epilog=EXAMPLES)
def main(
    seconds: Annotated[
        float, typer.Option(min=0, help="How long each kind of client runs.")
    ] = 30.0,
    hostile: Annotated[float, typer.Option(min=0, help="Seconds of the hostile key.")] = 120.0,
    seed: Annotated[int, typer.Option()] = 0,
    disconnecting: Annotated[
        int, typer.Option("--disconnecting", "--leavers", help="Clients that disconnect early.")
    ] = 16,
    slow_readers: Annotated[
        int, typer.Option("--slow-readers", "--sippers", help="Clients that read a byte a second.")
    ] = 50,
    crowd: Annotated[int, typer.Option(help="Clients that arrive at once.")] = 200,
    tokens: Annotated[
        int, typer.Option(help="Length of the completions that nobody reads.")
    ] = 1000,
    memory: Annotated[float, typer.Option(help="GiB that each node offers; 0: all it has.")] = 0,
    json: Annotated[Path | None, typer.Option(metavar="FILE", help="Write the report.")] = None,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the logs.")] = False,
) -> None:
    """Abuse three daemons: some clients disconnect early, some read a byte a second, many arrive at
    once, and one floods a node. Reports their responses, peak memory and leaks. Then a key holder
    sends one daemon inputs that expand, recurse or never end, on every route. Reports what that
    costs another key."""
    options = AbuseOptions(
        seed=seed,
        seconds=seconds,
        disconnecting=disconnecting,
        slow_readers=slow_readers,
        crowd=crowd,
        tokens=tokens,
        memory=memory,
    )
    results: dict[str, abuse.AbuseReport | hostile_key.AttackReport] = {}
    if seconds:
        results["clients"] = _run(partial(abuse.run, options), abuse.lines, keep=keep)
    if hostile:
        results["hostile_key"] = _run(
            partial(hostile_key.run, hostile), hostile_key.lines, keep=keep
        )
    if json:
        json.write_bytes(msgspec.json.format(msgspec.json.encode(results), indent=1))
    raise typer.Exit(0 if all(result.passed for result in results.values()) else 1)


def _run[ResultT: (abuse.AbuseReport, hostile_key.AttackReport)](
    run: Callable[[Testbed, Path], Awaitable[ResultT]],
    lines: Callable[[ResultT], list[str]],
    *,
    keep: bool,
) -> ResultT:
    """Run one part on nodes of its own and print its report. Raises `typer.Exit` without one."""
    root = Path(tempfile.mkdtemp(prefix="pxd-abuse-"))
    result, code = None, 2
    try:
        with testbed(root, NAMES[:3]) as found:
            result, code = trio.run(until_stopped, partial(run, found, root)), 130
    except* BenchError as group:
        print("\n".join(messages(group)), file=sys.stderr)
    if result is not None and result.passed and not keep:
        shutil.rmtree(root)
    else:
        print(f"logs are in {root}", file=sys.stderr)
    if result is None:
        raise typer.Exit(code)
    print("\n".join(lines(result)))
    return result


if __name__ == "__main__":
    sys.exit(app())
