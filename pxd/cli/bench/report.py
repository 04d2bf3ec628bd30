"""Runs `pxd bench --report`. Only the report goes to stdout; all that may be private, to stderr."""

import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import cast
from urllib.parse import urlsplit

import trio

from pxd.bench.answer_checks import AnswerCheck, check_answers
from pxd.bench.chat_stream import ChatServer, RequestFailed
from pxd.bench.metrics import LoadResult
from pxd.bench.report import make_report
from pxd.bench.report_page import report_page
from pxd.bench.timed_request import BenchRequest
from pxd.cli import progress
from pxd.cli.bench.loads import INTERRUPTED, measure
from pxd.cli.bench.options import BenchOptions
from pxd.cli.bench.server import wait_until_warm
from pxd.cli.http_client import Client
from pxd.cli.options import CommandError, print_json
from pxd.views.formats import clean
from pxd.views.status_types import ClusterStatus


@dataclass
class _Findings:
    model: str = ""
    checks: list[AnswerCheck] = field(default_factory=list)
    loads: list[LoadResult] = field(default_factory=list)
    problem: str = ""
    interrupted: bool = False


def print_report(
    server: ChatServer, options: BenchOptions, conversations: list[BenchRequest]
) -> int:
    """Returns the exit code. A cluster that answers nothing gets a report, too: it is needed most.

    Raises `CommandError` if there is no cluster.
    """
    client = Client(options.node, options.data_dir) if options.url is None else None
    status = client.status() if client else None
    found = _Findings()
    try:
        _examine(server, options, conversations, found)
    except* KeyboardInterrupt:
        found.interrupted = True
    if client:
        status = _latest_status(client) or status
    keys = (value.removeprefix("Bearer ") for value in server.headers.values())
    report = make_report(
        found.model or options.model,
        status,
        found.checks,
        found.loads,
        secrets=(*keys, urlsplit(server.url).hostname or ""),
        problem="Interrupted: this report is incomplete." if found.interrupted else found.problem,
    )
    for check in found.checks:
        _tell(f"{check.name}: {line}" for line in check.evidence)
    _tell(error for load in found.loads for error in load.errors)
    if options.as_json:
        print_json(report)
    else:
        print(report_page(report), end="")
    failed = any(check.verdict == "failed" for check in found.checks)
    failed |= any(load.failed for load in found.loads)
    return INTERRUPTED if found.interrupted else int(failed or bool(found.problem))


def _examine(
    server: ChatServer, options: BenchOptions, conversations: list[BenchRequest], found: _Findings
) -> None:
    with progress.shown() as show:
        try:
            warm = wait_until_warm(server, options, show)
        except CommandError as error:
            found.problem = f"No request succeeded: {cast(RequestFailed, error.__cause__).kind}."
            _tell([str(error)])
            return
        found.model = warm.model

        def on_begin(name: str) -> None:
            show(f"checking answers: {name}")

        trio.run(check_answers, warm, options.timeout, found.checks, on_begin)
    for load in measure(warm, options, conversations):
        found.loads.append(load)
        found.interrupted = load.interrupted


def _latest_status(client: Client) -> ClusterStatus | None:
    """Stages may have loaded or restarted meanwhile."""
    try:
        return client.status()
    except CommandError as error:
        _tell([str(error)])
        return None


def _tell(lines: Iterable[str]) -> None:
    for line in lines:
        print(f"pxd: {clean(line)}", file=sys.stderr)
