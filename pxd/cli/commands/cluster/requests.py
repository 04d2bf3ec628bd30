"""`pxd requests` and `pxd cancel`: list the cluster's running requests, or end one."""

from collections.abc import Sequence
from typing import Annotated

import typer

from pxd.api_types.usage import RequestList, RequestView
from pxd.cli.http_client import Client
from pxd.cli.options import (
    DataDir,
    Json,
    Node,
    UsageError,
    build_help,
    print_json,
    print_result,
    print_wrapped,
    warn,
)
from pxd.cli.output import screen_width, show
from pxd.views.formats import format_duration, pluralize, sanitize
from pxd.views.tables import Column, build_table
from pxd.views.usage import explain_missing, format_key_name

HELP = build_help(
    "List the running and waiting requests of the whole cluster, the oldest first, with their "
    "input and output tokens and the reason for any wait. It shows nothing of their text.",
    ("pxd requests", ""),
    ("pxd cancel 3f9a1c07", "end one of them"),
)
CANCEL_HELP = build_help(
    "End a running or waiting request, on any machine. Its client gets an error that says so, and "
    "its API key keeps working.",
    ("pxd cancel 3f9a1c07", ""),
    ("pxd cancel --key laura", "end all requests of that API key"),
)

SHORT_ID_CHARS = 8


def list_requests(node: Node = None, data_dir: DataDir = None, as_json: Json = False) -> None:
    report = Client(node, data_dir).control("requests", RequestList)
    if as_json:
        print_json(report)
    elif report.requests:
        _show_requests(report.requests)
    else:
        print("No requests are running or waiting.")
    for warning in explain_missing(report.missing, "The list may be incomplete"):
        warn(warning)


def _show_requests(requests: Sequence[RequestView]) -> None:
    # Many requests wait for the same reason, and a reason is too long for a column.
    reasons = dict.fromkeys(request.reason for request in requests if request.reason)
    footnotes = {reason: f"({number})" for number, reason in enumerate(reasons, start=1)}
    states = [_format_state(request, footnotes.get(request.reason, "")) for request in requests]
    inputs = [f"{request.input_tokens:,}" if request.input_tokens else "-" for request in requests]
    table = build_table(
        Column("id", [sanitize(request.id[:SHORT_ID_CHARS]) for request in requests]),
        Column("key", [format_key_name(request.key) for request in requests], min_width=10),
        Column("model", [sanitize(request.model) or "-" for request in requests], min_width=12),
        Column("machine", [sanitize(request.machine) for request in requests], priority=1),
        Column("age", [format_duration(request.age_s) for request in requests], align_right=True),
        Column("input", inputs, align_right=True),
        Column("output", [f"{request.output_tokens:,}" for request in requests], align_right=True),
        Column("state", states),
        width=screen_width(),
    )
    show(table)
    if footnotes:
        print()
    for reason, footnote in footnotes.items():
        print_wrapped(f"{footnote} {sanitize(reason)}")


def _format_state(request: RequestView, footnote: str) -> str:
    return f"{'job, ' if request.is_background else ''}{request.state} {footnote}".strip()


def cancel(
    request_id: Annotated[
        str | None,
        typer.Argument(
            metavar="ID",
            help="An id from `pxd requests` or from a response, or the client's X-Request-Id.",
        ),
    ] = None,
    key: Annotated[
        str | None, typer.Option(metavar="NAME", help="End all requests of this API key.")
    ] = None,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    if (request_id is None) == (key is None):
        raise UsageError("name either a request's ID, or a key with --key NAME")
    if key is not None:
        _cancel_key(Client(node, data_dir), key, as_json=as_json)
        return
    request = Client(node, data_dir).control("requests/cancel", RequestView, {"id": request_id})
    sender = "without a key" if request.key is None else f"of {request.key}"
    text = (
        f"Cancelled the request {request.id[:SHORT_ID_CHARS]} {sender}, after "
        f"{format_duration(request.age_s)} and {pluralize(request.output_tokens, 'output token')}."
    )
    print_result(request, sanitize(text), as_json=as_json)


def _cancel_key(client: Client, name: str, *, as_json: bool) -> None:
    report = client.control("requests/cancel", RequestList, {"key": name})
    text = f"Cancelled {pluralize(len(report.requests), 'request')} of {name}. The key still works."
    print_result(report, sanitize(text), as_json=as_json)
    for warning in explain_missing(report.missing, "Some may still run"):
        warn(warning)
