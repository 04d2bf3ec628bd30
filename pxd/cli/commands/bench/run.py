"""Runs `pxd bench`, and prints the result of each load as it finishes."""

import sys
from collections.abc import Iterator

from rich.console import RenderableType
from rich.padding import Padding
from rich.text import Text

from pxd.bench import wording
from pxd.bench.chat_stream import ChatServer
from pxd.bench.conversations import BadConversations, read_conversations
from pxd.bench.metrics import LoadResult
from pxd.bench.timed_request import BenchRequest
from pxd.cli import output, progress
from pxd.cli.commands.bench.agent import run_agent_benchmark
from pxd.cli.commands.bench.loads import EXIT_INTERRUPTED, measure_loads
from pxd.cli.commands.bench.options import CONVERSATION_OUTPUT_TOKENS, BenchOptions
from pxd.cli.commands.bench.server import find_server, wait_until_warm
from pxd.cli.commands.bench.trace import Tracer
from pxd.cli.http_client import Client
from pxd.cli.options import UsageError, print_json
from pxd.machine.process import open_files
from pxd.views.tables import AMBER, GREY, RED, Column, build_table


def run_bench(options: BenchOptions) -> int:
    """Run the benchmark, and return the exit code. Raises `CommandError`."""
    open_files.raise_limit()
    try:
        conversations = _load_conversations(options)
        server = find_server(options)
        tracer = Tracer(Client(options.node, options.data_dir), options.trace)
        if options.agent:
            return run_agent_benchmark(server, options, tracer)
        return _run_and_print_loads(server, options, conversations, tracer)
    except* KeyboardInterrupt:
        print("pxd: interrupted", file=sys.stderr)
    return EXIT_INTERRUPTED


def _run_and_print_loads(
    server: ChatServer, options: BenchOptions, conversations: list[BenchRequest], tracer: Tracer
) -> int:
    with progress.open_spinner() as show_progress:
        warm = wait_until_warm(server, options, show_progress)
    if not options.as_json:
        output.show(Text(f"{warm.model or 'The model'} at {server.url}"))
    results = []
    try:
        with tracer.recording():
            for result in measure_loads(warm, options, conversations):
                results.append(result)
                if not options.as_json:
                    output.show("", *_render_result(result))
    finally:
        if options.as_json:
            print_json(
                {"url": server.url, "model": warm.model, "loads": results} | tracer.to_json()
            )
        else:
            if any(map(wording.format_latency_rows, results)):
                output.show("", Text(wording.LEGEND, GREY))
            tracer.show()
    if any(result.interrupted for result in results):
        return EXIT_INTERRUPTED
    return 1 if any(result.failed for result in results) else 0


def _load_conversations(options: BenchOptions) -> list[BenchRequest]:
    if options.conversations is None:
        return []
    try:
        return read_conversations(
            options.conversations, options.output_tokens, CONVERSATION_OUTPUT_TOKENS
        )
    except BadConversations as error:
        raise UsageError(str(error)) from error


def _render_result(result: LoadResult) -> Iterator[RenderableType]:
    yield Text(wording.format_title(result), "bold")
    body: list[RenderableType] = [Text(line) for line in wording.format_summary(result)]
    if rows := wording.format_latency_rows(result):
        cells_by_column = zip(*rows, strict=True)
        columns = (
            Column(header, cells, align_right=bool(header))
            for header, cells in zip(wording.HEADERS, cells_by_column, strict=True)
        )
        body.append(build_table(*columns))
    body += [Text(note, AMBER) for note in result.notes]
    if result.failed:
        body.append(Text(f"✗ {wording.format_failures(result)}", RED))
        body += [Text(f"{count} x {error}", RED) for error, count in result.errors.items()]
    yield from (Padding.indent(part, 2) for part in body)
