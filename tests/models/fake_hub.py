"""A local stand-in for the hub."""

import hashlib
import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import quote, unquote

import pytest

COMMIT = "c0ffee" * 6 + "c0ff"


def _digest(file: Path) -> str:
    return _cached_digest(file, file.stat().st_ctime_ns)


@cache
def _cached_digest(file: Path, _change_time: int) -> str:
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()


class Hub(ThreadingHTTPServer):
    """Serves repositories from directories and remembers which files were asked for.

    A request for weights is redirected to a signed link. As on the real hub, the link is valid only
    for the `Range` of that request, or for all ranges if it had none.
    """

    request_queue_size = 64

    def __init__(self, repositories: dict[str, Path], host: str = "127.0.0.1") -> None:
        super().__init__((host, 0), HubHandler)
        self.repositories = repositories
        self.paths: list[str] = []
        self.sent = 0
        """Bytes of weights."""
        self.damaged_offset: int | None = None
        """This byte is wrong in the next response of weights that has it."""
        self.fails_after: int | None = None
        """Once `sent` reaches this, weights break off and then get status 503."""
        self.supports_ranges = True
        self.commit = COMMIT
        self.cdn = ""
        """What signed links begin with; by default they lead to the hub's own host."""
        self.num_redirects = 0
        self.num_refused_links = 0

    def publish(self, repository: str, directory: Path) -> None:
        """Add a repository, and hash its files now. A client would time out on a large one."""
        for file in filter(Path.is_file, directory.rglob("*")):
            _digest(file)
        self.repositories[repository] = directory

    @property
    def endpoint(self) -> str:
        return f"http://{self.server_address[0]}:{self.server_address[1]}"


class HubHandler(BaseHTTPRequestHandler):
    server: Hub
    disable_nagle_algorithm = True
    protocol_version = "HTTP/1.1"

    def handle(self) -> None:
        with suppress(ConnectionError):  # A client may cancel its download.
            super().handle()

    def do_HEAD(self) -> None:
        self._respond(with_body=False)

    def do_GET(self) -> None:
        self._respond(with_body=True)

    def log_message(self, *args: object) -> None:
        """Not into the test's output."""

    def _respond(self, *, with_body: bool) -> None:
        path = self.path.split("?")[0]
        name = "/".join(path.removeprefix("/api/models").strip("/").split("/")[:2])
        self.server.paths.append(self.path)
        if path == "/api/models":
            listed = [{"id": each, "downloads": 1234} for each in self.server.repositories]
            self._send(json.dumps(listed).encode())
        elif name == "acme/blocked":
            self._fail(403, "")
        elif name == "acme/gated":
            self._fail(403, "GatedRepo")
        elif name not in self.server.repositories:
            self._fail(401 if name == "acme/private" else 404, "RepoNotFound")
        elif path == f"/api/models/{name}/commits/main":
            commit = {"id": COMMIT, "authors": [], "date": "2026-01-01T00:00:00.000Z"}
            self._send(json.dumps([commit | {"title": "", "message": ""}]).encode())
        elif path.startswith("/api/models/"):
            self._send(json.dumps(self._info(name)).encode())
        else:
            match = re.fullmatch(rf"/{name}/resolve/([^/]+)/(.+)", path)
            file = self.server.repositories[name] / (match[2] if match else "nothing")
            if not file.is_file() or (match and match[1] not in ("main", self.server.commit)):
                self._fail(404, "EntryNotFound")
                return
            if not with_body:
                self._send_headers(file.stat().st_size, _digest(file))
            elif file.suffix not in (".gguf", ".safetensors"):
                self._send(file.read_bytes())
            elif self.signature is None:
                self._redirect(file)
            elif self.accepts_link():
                self._send_range(file)
            else:
                self.server.num_refused_links += 1
                self._fail(403, "")

    @property
    def signature(self) -> str | None:
        """The range for which the requested link is signed, or "any"; None if it is not signed."""
        _, is_signed, signature = self.path.partition("?signed=")
        return unquote(signature) if is_signed else None

    def accepts_link(self) -> bool:
        return self.signature in ("any", self.headers["Range"])

    def _redirect(self, file: Path) -> None:
        hub = self.server
        hub.num_redirects += 1
        signature = quote(self.headers.get("Range", "any"))
        self.send_response(302)
        self.send_header("Location", f"{hub.cdn}{self.path}?signed={signature}")
        self.send_header("X-Linked-ETag", f'"{_digest(file)}"')
        self.send_header("X-Repo-Commit", hub.commit)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def _send_range(self, file: Path) -> None:
        hub = self.server
        size = file.stat().st_size
        allowed = size if hub.fails_after is None else hub.fails_after - hub.sent
        if allowed <= 0:
            self._fail(503, "")
            return
        self.send_response(206 if hub.supports_ranges else 200)
        first, last = 0, size - 1
        if hub.supports_ranges:
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            self.send_header("Content-Range", f"bytes {first}-{last}/{size}")
        with file.open("rb") as stream:
            stream.seek(first)
            data = bytearray(stream.read(last + 1 - first))
        if hub.damaged_offset is not None and first <= hub.damaged_offset <= last:
            data[hub.damaged_offset - first] ^= 1
            hub.damaged_offset = None
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        hub.sent += min(allowed, len(data))
        self.close_connection = allowed < len(data)
        self.wfile.write(data[:allowed])

    def _info(self, name: str) -> dict[str, object]:
        root = self.server.repositories[name]
        paths = sorted(filter(Path.is_file, root.rglob("*")))
        files = [
            {"rfilename": str(path.relative_to(root)), "size": path.stat().st_size}
            for path in paths
        ]
        gguf = {"architecture": "llama"}
        return {"id": name, "sha": self.server.commit, "siblings": files, "gguf": gguf}

    def _send(self, data: bytes) -> None:
        self._send_headers(len(data), hashlib.sha256(data).hexdigest())
        self.wfile.write(data)

    def _send_headers(self, size: int, digest: str) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(size))
        self.send_header("ETag", f'"{digest}"')
        self.send_header("X-Repo-Commit", self.server.commit)
        self.end_headers()

    def _fail(self, status: int, code: str) -> None:
        self.send_response(status)
        self.send_header("X-Error-Code", code)
        self.send_header("Content-Length", "0")
        self.end_headers()


@contextmanager
def local_hub(repositories: dict[str, Path], monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    """Run a hub, and have this process use it."""
    with Hub(repositories) as hub:
        files = hub.endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", hub.endpoint)
        monkeypatch.setattr("huggingface_hub.constants.HUGGINGFACE_CO_URL_TEMPLATE", files)
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
        threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield hub
        finally:
            hub.shutdown()
