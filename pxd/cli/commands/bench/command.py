"""`pxd bench`: the options. `run.py` does the work, so that other commands start faster."""

import math
from pathlib import Path
from typing import Annotated

import typer

from pxd.bounds import MAX_CONTEXT
from pxd.cli.commands.bench.options import (
    DEFAULT_DURATION_S,
    DEFAULT_OUTPUT_TOKENS,
    DEFAULT_PROMPT_TOKENS,
    MIN_SESSION_CONTEXT,
    BenchOptions,
)
from pxd.cli.options import DataDir, Json, Node, build_help

HELP = build_help(
    "Measure throughput, time to first token (TTFT) and inter-token latency (ITL) of this "
    "cluster or any OpenAI-compatible server. By default it runs one stream, several streams and "
    "a long prompt, which takes about a minute. Ctrl-C prints the results so far. Exits with 1 "
    "if a request fails.",
    ("pxd bench", "the default workloads"),
    ("pxd bench --streams 8", "8 concurrent requests"),
    ("pxd bench --rate 0.5 --duration 120", "a request every 2 s on average"),
    ("pxd bench --agent", "a coding agent's session; on a CPU, add --context 8192"),
    ("pxd bench --conversations chats.jsonl --streams 4", "your own prompts"),
    ("pxd bench --streams 8 --trace trace.json", "find the slow stage or link"),
    ("pxd bench --url http://127.0.0.1:8080/v1", "another server, such as llama.cpp's"),
)


def _require_positive(value: float | None) -> float | None:
    if value is not None and not 0 < value < math.inf:
        raise typer.BadParameter("must be greater than 0")
    return value


def _int_option(text: str, *aliases: str, maximum: int = MAX_CONTEXT) -> typer.models.OptionInfo:
    option: typer.models.OptionInfo = typer.Option(
        *aliases, metavar="N", min=1, max=maximum, help=text
    )
    return option


def _float_option(metavar: str, text: str) -> typer.models.OptionInfo:
    option: typer.models.OptionInfo = typer.Option(
        metavar=metavar, callback=_require_positive, help=text
    )
    return option


def bench(
    streams: Annotated[
        int | None, _int_option("Concurrent requests. Default: 1.", maximum=1024)
    ] = None,
    rate: Annotated[
        float | None,
        _float_option("R", "Requests per second (Poisson arrivals), instead of --streams."),
    ] = None,
    requests: Annotated[int | None, _int_option("Total number of requests.")] = None,
    duration: Annotated[
        float | None,
        _float_option("S", f"Send requests for S seconds. Default: {DEFAULT_DURATION_S:g}."),
    ] = None,
    prompt_tokens: Annotated[
        int | None, _int_option(f"Tokens per prompt. Default: {DEFAULT_PROMPT_TOKENS}.")
    ] = None,
    output_tokens: Annotated[
        int | None, _int_option(f"Tokens per response. Default: {DEFAULT_OUTPUT_TOKENS}.")
    ] = None,
    prefix_tokens: Annotated[
        int | None,
        _int_option("Start all prompts with the same N tokens, to test the prefix cache."),
    ] = None,
    conversations: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help='Send each conversation in this file once: JSON lines of {"messages": [...]}, or '
            "ShareGPT format.",
        ),
    ] = None,
    agent: Annotated[
        bool,
        typer.Option("--agent", help="Replay a coding session that reads, calls tools and edits."),
    ] = False,
    context: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=MIN_SESSION_CONTEXT,
            max=MAX_CONTEXT,
            help="Context length for --agent. Default: the server's.",
        ),
    ] = None,
    trace: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Write a timeline of each stage's steps, which https://ui.perfetto.dev opens, and "
            "report the time in queues and any bottleneck. The file has no text.",
        ),
    ] = None,
    timeout: Annotated[float, _float_option("S", "Request timeout in seconds.")] = 600.0,
    model: Annotated[str, typer.Option(metavar="MODEL", help="The model to benchmark.")] = "",
    url: Annotated[
        str | None,
        typer.Option("--url", metavar="URL", help="The base URL of another server."),
    ] = None,
    api_key: Annotated[
        str,
        typer.Option(metavar="KEY", envvar="PXD_BENCH_API_KEY", help="The key for --url."),
    ] = "",
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    # This must come first, while the locals are exactly the parameters.
    options = BenchOptions(**locals())
    from pxd.cli.commands.bench.run import run_bench

    raise typer.Exit(run_bench(options))
