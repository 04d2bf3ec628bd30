"""pxd on MLX beside `mlx_lm.server`, with the same model."""

import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.metadata import version
from itertools import islice
from pathlib import Path
from typing import Annotated

import psutil
import typer
from huggingface_hub import snapshot_download

import pxd
from pxd.models.describe import describe_files
from pxd.store.transfer import hub_client
from pxd.units import cdiv
from scripts.lib.split_report import describe_host, format_spread, number
from tests.checks.bench import models, report
from tests.checks.bench.bench import Load, alternate, prompts, say
from tests.checks.bench.client import Client, Result
from tests.checks.bench.convert import MODELS, SOURCE_FILES
from tests.checks.bench.nodes import cluster
from tests.support.errors import BenchError
from tests.support.processes import Program, free_port, is_healthy

SPLIT_STARTS = 3
SPLIT_STREAMS = 4
SPLIT_OUTPUT_TOKENS = 24
TOPICS = ("Rivers", "Bread", "Music", "Trains", "Forests", "Chess", "Clocks")
ESSAY = (
    "{} is our topic. Write a long essay about it, with an introduction, five sections and a "
    "conclusion. Give examples from history in each section, and explain why they matter today."
)
"""`mlx_lm.server` cannot ignore the end of a response, so the prompt must ask for a long one."""
BASELINE = "mlx_lm.server"

Figures = dict[tuple[str, str], float]
"""What one start of one server has measured, by the title and the unit of a row."""


def mlx(
    model: Annotated[
        str | None,
        typer.Argument(help="A directory or a Hugging Face name; by default, random weights."),
    ] = None,
    rounds: Annotated[
        int | None,
        typer.Option(min=1, help="How often the servers take turns: 5, or with --split 3 starts."),
    ] = None,
    split: Annotated[
        bool,
        typer.Option("--split", help="Add pxd in two stages, and start all anew in each round."),
    ] = False,
    quick: Annotated[bool, typer.Option("--quick", help="Tiny loads, to try it out.")] = False,
) -> None:
    """pxd beside mlx_lm.server, in turns, with one and with several requests at once."""
    try:
        if model is None:
            path = models.model("tiny" if quick else "100m", MODELS, "bfloat16")
        else:
            path = _find_or_download(model)
        name = Path(model or path).name
        if split:
            num_tokens = 4 if quick else SPLIT_OUTPUT_TOKENS
            _run_split(path, name, num_tokens, 1 if quick else rounds or SPLIT_STARTS)
        else:
            print(f"pxd vs mlx-lm {version('mlx-lm')}; {report.machine()}; {name}")
            _run(path, Load(40, 4) if quick else Load(128, 32), 1 if quick else rounds or 5)
    except BenchError as error:
        sys.exit(f"{model or 'random weights'}: {error}")


def _find_or_download(model: str) -> Path:
    if Path(model).is_dir():
        return Path(model).resolve()
    hub_client.install()
    try:
        return Path(snapshot_download(model, allow_patterns=SOURCE_FILES))
    except (OSError, ValueError) as error:
        raise BenchError(f"it is no directory, and cannot be downloaded: {error}") from error


@contextmanager
def _mlx_lm_server(root: Path, model: Path) -> Iterator[tuple[Program, str]]:
    """Start `mlx_lm.server`. Yields its process and its URL."""
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    server = Path(sys.executable).with_name(BASELINE)
    command = [str(server), "--model", str(model), "--port", str(port)]
    program = Program(server.name, command, root / "log", environment={"HF_HUB_OFFLINE": "1"})
    try:
        program.wait_for(partial(is_healthy, url), "starting")
        yield program, url
    finally:
        program.stop()


def _run(model: Path, load: Load, rounds: int) -> None:
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pxd-bench-")))
        ours = stack.enter_context(cluster(root, model, layers=0, count=1))
        theirs, url = stack.enter_context(_mlx_lm_server(root, model))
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


def _run_split(model: Path, name: str, num_tokens: int, num_starts: int) -> None:
    """Print a table in Markdown, with every start. The servers run one after the other."""
    layers = describe_files(model).layers
    by_server: dict[str, list[Figures]] = {}
    busy_percent = 0.0
    for start in range(num_starts):
        for server, num_nodes in ((BASELINE, 0), ("pxd", 1), ("pxd in two stages", 2)):
            busy_percent = max(busy_percent, psutil.cpu_percent(interval=1))
            say(f"start {start + 1} of {num_starts}: {server}")
            with ExitStack() as stack:
                root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pxd-bench-")))
                if num_nodes:
                    # Each node may hold half of the layers, which makes the stages equal.
                    options = ["--max-layers", str(cdiv(layers, num_nodes))]
                    nodes = cluster(root, model, layers, num_nodes, options=options)
                    url = stack.enter_context(nodes).url()
                else:
                    _, url = stack.enter_context(_mlx_lm_server(root, model))
                by_server.setdefault(server, []).append(_measure(Client(url), num_tokens))
    print(f"**{name}**, with pxd {pxd.__version__} and mlx-lm {version('mlx-lm')}.")
    print(f"A prompt has {len(ESSAY.split())} words, and a response {num_tokens} tokens.")
    backend = "Metal" if sys.platform == "darwin" else "CPU"
    host = f"MLX's {backend} backend on {report.machine()}"
    print(f"{describe_host(host, busy_percent)}\n")
    print("\n".join(format_split_table(by_server)))


def _measure(client: Client, num_tokens: int) -> Figures:
    """Time one request, and then several. A short run first compiles the kernels."""
    essays = map(ESSAY.format, TOPICS)
    client.generate([*islice(essays, 2)], 4)
    one = client.generate([next(essays)], num_tokens)
    several = client.generate([*islice(essays, SPLIT_STREAMS)], num_tokens)
    together = f"{SPLIT_STREAMS} requests at once"
    return {
        ("One request: first token", "s"): one.ttft_s,
        ("One request: each further token", "ms"): 1000 * one.token_s,
        (f"{together}: first token, median", "s"): several.ttft_s,
        (f"{together}: until all have ended", "s"): (
            SPLIT_STREAMS * num_tokens / several.tokens_per_s
        ),
    }


def format_split_table(by_server: Mapping[str, Sequence[Figures]]) -> Iterator[str]:
    """Yield the lines of the table. All figures are times, and `BASELINE` is the first server."""
    yield f"| median (range) | {' | '.join(by_server)} | pxd's speed: whole, split |"
    yield "| --- " * (len(by_server) + 2) + "|"
    for row in by_server[BASELINE][0]:
        title, unit = row
        series = [[figures[row] for figures in starts] for starts in by_server.values()]
        cells = [format_spread(times, unit) for times in series]
        theirs, *ours = map(statistics.median, series)
        speeds = [
            f"**{number(theirs / time)}**" if time > theirs else number(theirs / time)
            for time in ours
        ]
        yield f"| {title} | {' | '.join(cells)} | {', '.join(speeds)} |"
