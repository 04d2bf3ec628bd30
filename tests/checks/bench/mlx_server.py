"""One node on MLX beside `mlx_lm.server`, with the same model."""

import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Annotated

import typer

from tests.checks.bench import models, report
from tests.checks.bench.bench import Load, alternate, prompts, say
from tests.checks.bench.client import Client, Result
from tests.checks.bench.convert import MODELS
from tests.checks.bench.nodes import cluster
from tests.support.errors import BenchError
from tests.support.processes import Program, free_port, is_healthy


def mlx(
    directory: Annotated[
        Path | None,
        typer.Argument(help="A model; by default, random weights.", exists=True, file_okay=False),
    ] = None,
    rounds: Annotated[int, typer.Option(min=1, help="How often the servers take turns.")] = 5,
    quick: Annotated[bool, typer.Option("--quick", help="Tiny loads, to try it out.")] = False,
) -> None:
    """pxd beside mlx_lm.server, in turns, with 1 and 8 requests at once."""
    model = directory or models.model("tiny" if quick else "100m", MODELS, "bfloat16")
    load = Load(40, 4) if quick else Load(128, 32)
    print(f"pxd vs mlx-lm {version('mlx-lm')}; {report.machine()}; {model.name}")
    try:
        _run(model.resolve(), load, 1 if quick else rounds)
    except BenchError as error:
        sys.exit(f"{model.name}: {error}")


def _run(model: Path, load: Load, rounds: int) -> None:
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pxd-bench-")))
        ours = stack.enter_context(cluster(root, model, layers=0, count=1))
        port = free_port()
        url = f"http://127.0.0.1:{port}"
        server = Path(sys.executable).with_name("mlx_lm.server")
        command = [str(server), "--model", str(model), "--port", str(port)]
        theirs = Program(server.name, command, root / "log", environment={"HF_HUB_OFFLINE": "1"})
        stack.callback(theirs.stop)
        theirs.wait_for(partial(is_healthy, url), "starting")
        clients = Client(ours.url()), Client(url)
        rows = [row for streams in (1, 8) for row in _compare(*clients, load, streams, rounds)]
        print("medians; ratios are pxd's speed as a multiple of mlx-lm's, with their extremes")
        print("\n".join(report.lines(rows)))
        ours_mib = ours.nodes[0].program.memory_mib()
        print(f"memory of all processes: {ours_mib:,.0f} MiB beside {theirs.memory_mib():,.0f}")


def _compare(
    ours: Client, theirs: Client, load: Load, streams: int, rounds: int
) -> list[report.Row]:
    def ask(client: Client, number: int) -> Result:
        return client.generate(prompts(f"mlx {streams}", number, streams, load.prompt), load.output)

    what = f"{streams} at once"
    say(f"measuring {what}")
    # The first round warms up.
    both = [side[1:] for side in alternate(1 + rounds, partial(ask, ours), partial(ask, theirs))]
    waits = ([result.ttft_s for result in side] for side in both)
    rates = ([result.tokens_per_s for result in side] for side in both)
    return [
        report.compare(f"{what}: first token", "s", *waits, more_is_better=False),
        report.compare(f"{what}: all together", "tokens/s", *rates, more_is_better=True),
    ]
