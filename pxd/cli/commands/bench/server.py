"""Finds the server that `pxd bench` measures, and the credentials that are meant for it."""

import math
import ssl
import sys
import time
from collections.abc import Callable

import trio

from pxd.bench.chat_stream import ChatServer, ErrorResponse, RequestFailed, ServerUnreachable
from pxd.bench.warm_up import WarmServer, warm_up
from pxd.cli.commands.bench.options import BenchOptions
from pxd.cli.commands.chat.command import NOT_READY_TIMEOUT_S
from pxd.cli.find_daemon import find_daemon, split_http_url
from pxd.cli.http_client import build_auth_headers, tls_context
from pxd.cli.options import CommandError, UsageError
from pxd.cli.user_input import VISIBLE_ASCII, parse_api_key

RETRY_S = 1.0


def find_server(options: BenchOptions) -> ChatServer:
    """Return the server at `--url`, or else a pxd node. Raises `UsageError` and `NoDaemon`.

    With `--url`, neither the node's token nor PXD_API_KEY is even read.
    """
    if options.url is None:
        daemon = find_daemon(options.node, options.data_dir)
        url = f"{daemon.url}/v1"
        headers = build_auth_headers(daemon)
        tls = tls_context(daemon) if url.startswith("https:") else None
    else:
        url = parse_base_url(options.url)
        key = parse_api_key(options.api_key, "--api-key or PXD_BENCH_API_KEY")
        headers = {"Authorization": f"Bearer {key}"} if key else {}
        tls = ssl.create_default_context() if url.startswith("https:") else None
    if not url.isascii():
        raise UsageError("the URL must contain only ASCII characters")
    return ChatServer(url, headers, options.model, tls=tls)


def parse_base_url(text: str) -> str:
    """Accept HOST:PORT, a base URL, or the URL of the route. Raises `UsageError`."""
    parts = split_http_url(text)
    if parts is None or not VISIBLE_ASCII.fullmatch(text):
        raise UsageError("--url is not valid; expected something like http://127.0.0.1:8080/v1")
    if "@" in parts.netloc or parts.query:
        raise UsageError("--url cannot contain a password or a query; pass the key with --api-key")
    path = parts.path.rstrip("/").removesuffix("/chat/completions")
    return f"{parts.scheme}://{parts.netloc}{path or '/v1'}"


def wait_until_warm(
    server: ChatServer, options: BenchOptions, show_progress: Callable[[str], None]
) -> WarmServer:
    """Wait for a server that is still loading, as `pxd run` does. Raises `CommandError`."""
    # At a terminal, the user sees the wait and can press Ctrl-C.
    deadline = time.monotonic() + (math.inf if sys.stderr.isatty() else NOT_READY_TIMEOUT_S)
    show_progress("warming up")
    while True:
        try:
            return trio.run(warm_up, server, options.timeout)
        except RequestFailed as error:
            is_loading = isinstance(error, ErrorResponse) and error.status == 503
            if not is_loading or time.monotonic() > deadline:
                raise CommandError(
                    f"{server.url}: {error}{_suggest_fix(error, options)}"
                ) from error
            show_progress(f"waiting: {error}")
        time.sleep(RETRY_S)


def _suggest_fix(error: RequestFailed, options: BenchOptions) -> str:
    if isinstance(error, ServerUnreachable):
        return "; is the server running at this address?"
    if not isinstance(error, ErrorResponse):
        return ""
    if error.status == 401:
        where = "--api-key or PXD_BENCH_API_KEY" if options.url else "PXD_API_KEY"
        return f"; set a valid key with {where}"
    wrong_path = options.url and not options.model and error.status in (404, 405)
    is_redirect = 300 <= error.status < 400
    return "; is that the server's base URL?" if wrong_path or is_redirect else ""
