"""Sends HTTP requests to a daemon.

It uses `http.client`, since importing httpx would make `pxd status` take half as long again.
"""

__lazy_modules__ = ["pxd.api_types.status"]

import contextlib
import http.client
import json
import ssl
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any, Self
from urllib.parse import quote, urlsplit

import msgspec

from pxd.api_types.status import ClusterStatus, Progress
from pxd.bounds import DECODE_ERRORS
from pxd.cli.find_daemon import DaemonAddress, NoDaemon, find_daemon, find_daemon_with_token
from pxd.cli.options import CommandError
from pxd.cli.user_input import read_api_key, read_users_api_key
from pxd.server_events import DONE, EventParser, Field
from pxd.settings import is_loopback
from pxd.views.messages import with_lines

TIMEOUT_S = 10.0
# The slowest operations are a kick with a key rotation (three broadcasts of up to 5 s each), and
# a doctor run (10 s) that waits for another one.
CONTROL_TIMEOUT_S = 30.0
# A busy daemon sends a comment at least every ten seconds.
STREAM_TIMEOUT_S = 60.0
MAX_RESPONSE_BYTES = 64 << 20

_READ_BYTES = 1 << 16
_SHARE_HINT = "; to reach another machine, first run `pxd share` on it"
_API_KEY_HINT = ". Set PXD_API_KEY to a valid key"
_WAITING_COMMENT = b"waiting:"
_PROGRESS_COMMENT = b"progress:"


class DaemonUnreachable(CommandError):
    """No pxd daemon answers at the URL."""


class DaemonError(CommandError):
    """The daemon answered with an error. `retry_after` is in seconds, if the daemon gave a time."""

    def __init__(self, message: str, code: str | None, retry_after: float | None) -> None:
        super().__init__(message)
        self.code = code
        self.retry_after = retry_after


class StreamFailed(CommandError):
    """The stream was interrupted; the message says why."""

    def __init__(self, message: str, code: str | None = None) -> None:
        super().__init__(message)
        self.code = code


def _read_error(response: http.client.HTTPResponse, url: str) -> DaemonError:
    body = response.read(MAX_RESPONSE_BYTES)
    header = response.headers.get("Retry-After", "")
    retry_after = float(header) if header.isdecimal() else None
    try:
        error = json.loads(body)["error"]
        remedy = _API_KEY_HINT if error["code"] == "invalid_api_key" else ""
        return DaemonError(f"{error['message']}{remedy}", error["code"], retry_after)
    except (ValueError, RecursionError, TypeError, KeyError):
        text = f"{url} returned HTTP {response.status}; is that pxd's address?"
        return DaemonError(text, None, retry_after)


def _stream_error(error: dict[str, Any], *, has_output: bool) -> CommandError:
    """Convert an error chunk. Before any output, it counts as a rejected request."""
    message = str(error.get("message"))
    code = error.get("code")
    return StreamFailed(message, code) if has_output else DaemonError(message, code, None)


def build_auth_headers(daemon: DaemonAddress) -> dict[str, str]:
    """Return the headers that authenticate this user to the daemon."""
    headers = {"X-Pxd-Control": daemon.token}
    if key := daemon.api_key or read_api_key():
        headers["Authorization"] = f"Bearer {key}"
    return headers


def _refuse_plain_http(daemon: DaemonAddress) -> None:
    """Keep an admin key off the network. A node would refuse it, but only after it was sent."""
    parts = urlsplit(daemon.url)
    if not daemon.token and parts.scheme != "https" and not is_loopback(parts.hostname or ""):
        raise NoDaemon(
            with_lines(
                f"this command needs an admin key, which is not sent to {daemon.url} unencrypted",
                "Use an https:// address, or an SSH tunnel; see `pxd help sharing`",
            )
        )


def tls_context(daemon: DaemonAddress) -> ssl.SSLContext:
    context = ssl.create_default_context()
    is_local_node = bool(daemon.token)  # Its address and token come from its data directory.
    if is_local_node:
        # A certificate rarely names the address at which a machine reaches itself.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


@contextlib.contextmanager
def _send_request(
    daemon: DaemonAddress, path: str, body: object, timeout: float | None
) -> Iterator[http.client.HTTPResponse]:
    """Send a POST with `body`, or a GET if it is None, and yield the open response."""
    parts = urlsplit(daemon.url)
    is_https = parts.scheme == "https"
    host = parts.hostname or ""
    connection = (
        http.client.HTTPSConnection(host, parts.port, timeout=timeout, context=tls_context(daemon))
        if is_https
        else http.client.HTTPConnection(host, parts.port, timeout=timeout)
    )
    headers = {
        "Content-Type": "application/json",
        "X-Pxd-Notices": "1",  # Asks for the comments about waits that `Client.chat` reads.
        **build_auth_headers(daemon),
    }
    try:
        if body is None:
            connection.request("GET", parts.path + path, headers=headers)
        else:
            connection.request("POST", parts.path + path, msgspec.json.encode(body), headers)
        response = connection.getresponse()
        if response.status >= 400:
            raise _read_error(response, daemon.url)
        yield response
    except (OSError, http.client.HTTPException) as error:
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        remedy = "; is pxd running?" if is_loopback(host) else _SHARE_HINT
        if isinstance(error, ssl.SSLCertVerificationError):
            remedy = "; to trust a certificate of your own, set SSL_CERT_FILE to its file"
        raise DaemonUnreachable(f"cannot connect to {daemon.url} ({reason}){remedy}") from error
    finally:
        connection.close()


def _read_fields(response: http.client.HTTPResponse) -> Iterator[Field]:
    """Yield the fields of a stream up to its end. Raises `StreamFailed` and `EventTooLong`."""
    parser = EventParser(MAX_RESPONSE_BYTES)
    while piece := response.read1(_READ_BYTES):
        for field in parser.feed(piece):
            if field.value == DONE:
                return
            yield field
    raise StreamFailed("pxd closed the connection during the response")


def _decode_json[ResponseT](raw: bytes, response_type: type[ResponseT], url: str) -> ResponseT:
    try:
        return msgspec.json.decode(raw, type=response_type)
    except DECODE_ERRORS as error:
        text = f"the server at {url} is not pxd, or runs a different version ({error})"
        raise DaemonUnreachable(text) from error


class ModelEntry(msgspec.Struct):
    """A model as `/v1/models` lists it."""

    id: str
    capabilities: list[str] = []
    alias_of: str | None = None
    pulled: bool = True
    warning: str = ""

    @property
    def can_chat(self) -> bool:
        """Whether the model can chat. True while its capabilities are unknown."""
        return "completion" in self.capabilities or not self.capabilities


class Client:
    """Talks to the daemon that `--node` and `--data-dir` name.

    Each request looks it up again, as it may have restarted on another port. All requests raise
    `NoDaemon`, `DaemonUnreachable` and `DaemonError`.
    """

    def __init__(self, node: str | None, data_dir: Path | None = None, api_key: str = "") -> None:
        self._node = node
        self._data_dir = data_dir
        self._api_key = api_key

    def _find_daemon(self) -> DaemonAddress:
        daemon = find_daemon(self._node, self._data_dir)
        return msgspec.structs.replace(daemon, api_key=self._api_key)

    def get[ResponseT](
        self, path: str, response_type: type[ResponseT], *, no_timeout: bool = False
    ) -> ResponseT:
        """GET a route that needs no control token."""
        return self._call(path, response_type, None, None if no_timeout else TIMEOUT_S)

    def post[ResponseT](self, path: str, response_type: type[ResponseT], body: object) -> ResponseT:
        """POST to an inference route. It has no timeout, since the model may have to load."""
        return self._call(path, response_type, body, None)

    def _call[ResponseT](
        self, path: str, response_type: type[ResponseT], body: object, timeout_s: float | None
    ) -> ResponseT:
        daemon = self._find_daemon()
        with _send_request(daemon, path, body, timeout_s) as response:
            return _decode_json(response.read(MAX_RESPONSE_BYTES), response_type, daemon.url)

    def model(self, name: str) -> ModelEntry:
        """Look up a model by its name, alias or short name.

        Raises `DaemonError` with the code `model_not_found` if there is none.
        """
        return self.get(f"/v1/models/{quote(name, safe='')}", ModelEntry)

    def status(self) -> ClusterStatus:
        return self.get("/cluster/status", ClusterStatus)

    def for_managing(self) -> Self:
        """Raise `NoDaemon` now if `control` would. A command that reads anything before it calls
        `control` needs this, since that read would send the key."""
        _refuse_plain_http(self._find_controlled_daemon())
        return self

    def _find_controlled_daemon(self) -> DaemonAddress:
        try:
            return find_daemon_with_token(self._node, self._data_dir)
        except NoDaemon:
            if not read_users_api_key():
                raise
            return find_daemon(self._node, self._data_dir)

    def control[ResponseT](
        self,
        path: str,
        response_type: type[ResponseT],
        body: object = None,
        *,
        no_timeout: bool = False,
        needs_admin: bool = True,
    ) -> ResponseT:
        """Call `/cluster/{path}` with the control token, or else with the API key, and decode the
        response as `response_type`. Without `needs_admin`, the route takes any key."""
        daemon = self._find_controlled_daemon()
        if needs_admin:
            _refuse_plain_http(daemon)
        timeout = None if no_timeout else CONTROL_TIMEOUT_S
        with _send_request(daemon, f"/cluster/{path}", body, timeout) as response:
            return _decode_json(response.read(MAX_RESPONSE_BYTES), response_type, daemon.url)

    def chat(self, request: dict[str, Any]) -> Generator[dict[str, Any]]:
        """Yield the chunks of a streamed chat completion. Closing the iterator cancels the request.

        While the request waits, there are extra chunks `{"waiting": reason}`. The reason is text
        or a `Progress`, and is "" once the wait is over. After the first regular chunk, all errors
        are raised as `StreamFailed`.
        """
        daemon = self._find_daemon()
        body = {**request, "stream": True}
        has_output = False
        try:
            with _send_request(daemon, "/v1/chat/completions", body, STREAM_TIMEOUT_S) as response:
                for name, value in _read_fields(response):
                    if name == b"data":
                        chunk = json.loads(value)
                        if "error" in chunk:
                            raise _stream_error(chunk["error"], has_output=has_output)
                        has_output = True
                        yield chunk
                    elif value.startswith(_WAITING_COMMENT):
                        yield {"waiting": value.removeprefix(_WAITING_COMMENT).decode().strip()}
                    elif value.startswith(_PROGRESS_COMMENT):
                        progress = value.removeprefix(_PROGRESS_COMMENT)
                        yield {"waiting": _decode_json(progress, Progress, daemon.url)}
        except DaemonUnreachable as error:
            if has_output:
                raise StreamFailed(f"lost the connection during the response: {error}") from error
            raise
        except (ValueError, RecursionError) as error:
            raise StreamFailed(f"pxd sent an invalid response: {error}") from error
