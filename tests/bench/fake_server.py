"""An OpenAI-compatible server whose responses a test writes, on Python's own HTTP server."""

import json
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from tokenizers import Tokenizer

from pxd.models import DEMO_DIRECTORY

Body = dict[str, Any]
Response = Iterable[bytes]
STREAM = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n"
TEMPLATE_TOKENS = 9


@cache
def _tokenizer() -> Tokenizer:
    return Tokenizer.from_file(str(DEMO_DIRECTORY / "tokenizer.json"))


def prompt_tokens(body: Body) -> int:
    texts = (message["content"] for message in body["messages"])
    return sum(TEMPLATE_TOKENS + len(_tokenizer().encode(text).ids) for text in texts)


def event(content: object) -> bytes:
    return b"data: " + json.dumps(content).encode() + b"\r\n\r\n"


def piece(**delta: object) -> bytes:
    return event({"model": "fake", "choices": [{"delta": delta}]})


def ending(body: Body, tokens: int, cached: int = 0) -> Response:
    yield event({"choices": [{"delta": {}, "finish_reason": "length"}]})
    usage = {"prompt_tokens": prompt_tokens(body), "completion_tokens": tokens}
    yield event({"usage": usage | {"prompt_tokens_details": {"cached_tokens": cached}}})
    yield b"data: [DONE]\r\n\r\n"


def plain(body: Body) -> Response:
    yield STREAM + b": a comment\r\n\r\n" + piece(role="assistant", content="")
    yield from (piece(content=" word") for _ in range(body["max_tokens"]))
    yield from ending(body, body["max_tokens"])


def whole(status: int, content: object, header: str = "") -> Response:
    return [f"HTTP/1.1 {status} X\r\n{header}\r\n{json.dumps(content)}".encode()]


@dataclass
class FakeServer:
    respond: Callable[[Body], Response]
    url: str = ""
    pages: dict[str, object] = field(default_factory=dict)
    """The JSON for GET, by path."""
    bodies: list[Body] = field(default_factory=list)
    headers: list[str] = field(default_factory=list)


@contextmanager
def fake_server(respond: Callable[[Body], Response] = plain) -> Iterator[FakeServer]:
    fake = FakeServer(respond)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._send(whole(200 if self.path in fake.pages else 404, fake.pages.get(self.path)))

        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            fake.bodies.append(body)
            self._send(fake.respond(body))

        def _send(self, response: Response) -> None:
            fake.headers.append(str(self.headers))
            with suppress(ConnectionError):
                for data in response:
                    self.wfile.write(data)

    class Server(ThreadingHTTPServer):
        request_queue_size = 64

    with Server(("127.0.0.1", 0), Handler) as server:
        fake.url = f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield fake
        finally:
            server.shutdown()
            thread.join()
