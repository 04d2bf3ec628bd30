"""Images as the clients of each dialect send them, and what becomes of other attachments."""

import base64
import json
from collections.abc import AsyncIterator
from typing import Any

import httpx
import pytest
from msgspec.structs import replace

from pxd.api.app import create_app
from pxd.api_types.stored import StoredModel
from pxd.serving.requests.generation import Message
from tests.api.fakes import FakeDaemon

CHAT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/responses", "/v1/messages"
PDF = "data:application/pdf;base64,JVBERi0="


def encoded(file: str) -> str:
    return base64.b64encode(file.encode()).decode()


def url_part(url: str) -> dict[str, Any]:
    return {"type": "image_url", "image_url": {"url": url, "detail": "low"}}


def chat_image(file: str) -> dict[str, Any]:
    return url_part(f"data:image/png;base64,{encoded(file)}")


def input_image(file: str) -> dict[str, Any]:
    return {"type": "input_image", "image_url": f"data:image/png;base64,{encoded(file)}"}


def block(file: str) -> dict[str, Any]:
    return {"type": "image", "source": {"type": "base64", "data": encoded(file)}}


def text(words: str) -> dict[str, Any]:
    return {"type": "text", "text": words}


def user(*content: Any) -> dict[str, Any]:
    return {"role": "user", "content": content}


def shown(message: Message) -> str:
    """With each file in its place."""
    content = message.content
    for image in reversed(message.images):
        content = (
            f"{content[: image.offset]}<{image.file.decode('latin-1')}>{content[image.offset :]}"
        )
    return f"{message.role}: {content}"


class Client:
    def __init__(self, daemon: FakeDaemon, http: httpx.AsyncClient) -> None:
        self.daemon, self.http = daemon, http

    async def post(self, path: str, **body: Any) -> httpx.Response:
        body = {"model": "demo", "max_tokens": 5, "stream": False} | body
        return await self.http.post(path, json=body)

    async def prompt(self, path: str, **body: Any) -> list[str]:
        response = await self.post(path, **body)
        assert response.status_code == 200, response.text
        return [*map(shown, self.daemon.ingress.calls[-1][1])]

    async def refusal(self, path: str, **body: Any) -> str:
        response = await self.post(path, **body)
        assert response.status_code == 400, response.text
        error = response.json()["error"]
        return error if isinstance(error, str) else error["message"]


@pytest.fixture
async def api() -> AsyncIterator[Client]:
    daemon = FakeDaemon()
    transport = httpx.ASGITransport(create_app(daemon))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
        yield Client(daemon, http)


async def test_images_keep_their_text_offsets_in_every_dialect(api: Client) -> None:
    wanted = ["user: <a>Is\nthis<b><c>it?"]
    for path, field, image in (
        (CHAT, "messages", chat_image),
        (RESPONSES, "input", input_image),
        (MESSAGES, "messages", block),
        (f"{MESSAGES}/count_tokens", "messages", block),
    ):
        parts = user(image("a"), text("Is"), text("this"), image("b"), image("c"), text("it?"))
        assert await api.prompt(path, **{field: [parts]}) == wanted
    a, b, c = map(encoded, "abc")
    said = "Is\nthis[img-1][img-2]it?"
    assert await api.prompt("/api/generate", prompt=said, images=[a, b, c]) == wanted
    assert await api.prompt("/api/generate", images=[a]) == ["user: <a>"]
    messages = [
        {"role": "tool", "content": "one", "images": [a]},
        {"role": "user", "content": "[img-2] [img] [img] [img-0]", "images": [b, c]},
    ]
    tagged = ["tool: <a>one", "user: <c> <b> [img] [img-0]"]
    assert await api.prompt("/api/chat", messages=messages) == tagged


async def test_images_in_tool_results_reach_the_prompt(api: Client) -> None:
    result = {"type": "tool_result", "content": [text("Saved"), block("a")], "is_error": True}
    wanted = ["tool: Error: Saved<a>", "user: <b>"]
    assert await api.prompt(MESSAGES, messages=[user(result, block("b"))]) == wanted
    for kind in ("function_call_output", "custom_tool_call_output"):
        output = {"type": kind, "call_id": "1", "output": [input_image("a")]}
        assert await api.prompt(RESPONSES, input=[output]) == ["tool: <a>"]
    tool = {"role": "tool", "content": [chat_image("a")]}
    assert await api.prompt(CHAT, messages=[tool]) == ["tool: <a>"]


async def test_bare_urlsafe_and_line_wrapped_base64_images_are_decoded(api: Client) -> None:
    for part in (
        url_part("data:image/jpg;base64,+/+/YQ=="),
        url_part(" DATA:application/octet-stream;name=a;BASE64,+/+/\r\nYQ==\n"),
        url_part("data:;base64,-_-_YQ"),
        {"type": "image_url", "image_url": "+/+/YQ=="},
        {"type": "file", "file": {"file_data": "data:image/png;base64,+/+/YQ=="}},
    ):
        assert await api.prompt(CHAT, messages=[user(part)]) == ["user: <\xfb\xff\xbfa>"]


@pytest.mark.parametrize(
    ("path", "part", "words"),
    [
        (CHAT, url_part("data:image/png;base64,SECRET*A"), "not valid base64"),
        (CHAT, url_part("data:image/png;base64,YQ==SECRET"), "not valid base64"),
        (CHAT, url_part("data:image/png;base64,"), "no data"),
        (CHAT, url_part("data:image/svg+xml,<SECRET/>"), "base64"),
        (CHAT, url_part("file:///etc/SECRET"), "file:"),
        (CHAT, url_part("https://example.com/SECRET"), "--fetch-images"),
        (CHAT, {"type": "input_image", "file_id": "file-1"}, "file_id"),
        (CHAT, {"type": "input_file", "file_data": PDF}, "PDF"),
        (CHAT, {"type": "input_audio", "input_audio": {"data": "SECRET"}}, "input_audio"),
        (CHAT, {"type": "video_url", "video_url": {"url": "SECRET"}}, "video_url"),
        (MESSAGES, {"type": "image", "source": {"type": "url", "url": "http://a"}}, "--fetch"),
        (MESSAGES, {"type": "image", "source": {"type": "file", "file_id": "1"}}, "file_id"),
        (MESSAGES, {"type": "document", "source": {"type": "base64", "data": "SECRET"}}, "PDF"),
        (MESSAGES, block("a") | {"transformations": {"oversized_image": "error"}}, "oversized"),
    ],
)
async def test_unusable_attachment_is_refused_if_new_and_omitted_in_history(
    api: Client, path: str, part: dict[str, Any], words: str
) -> None:
    refusal = await api.refusal(path, messages=[user(text("a"), part)])
    kind = f".{part['type']}" if path == MESSAGES else ""
    assert refusal.startswith(f"messages[0].content[1]{kind}: ")
    assert words in refusal
    assert "SECRET" not in refusal
    first, _ = await api.prompt(path, messages=[user(text("a"), part), user(text("b"))])
    assert first == f"user: a\n[Attachment omitted: {refusal.partition(': ')[2]}]"


async def test_routes_without_a_chat_refuse_images(api: Client) -> None:
    for path, body in (
        ("/api/generate", {"prompt": "a", "raw": True}),
        ("/api/generate", {"prompt": "a", "suffix": "b"}),
        ("/api/embed", {"input": "a"}),
        ("/v1/completions", {"prompt": "a"}),
    ):
        assert (await api.refusal(path, images=["YQ=="], **body)).startswith("images: ")


async def test_image_for_text_model_is_refused_naming_an_allowed_vision_model(api: Client) -> None:
    daemon, asked = api.daemon, [user(url_part("https://example.com/a.png"))]
    daemon.ingress.sees = False
    assert "`pxd pull " in await api.refusal(CHAT, messages=asked)
    stored = [StoredModel(name="seer", complete=True, capabilities=["completion", "vision"])]
    daemon.cluster = replace(daemon.cluster, stored=stored)
    assert (await api.refusal(CHAT, messages=asked)).endswith("vision model: seer.")
    api.http.headers["x-api-key"] = (await daemon.api_keys.create("k", None, ("demo",), 0)).key
    assert "seer" not in await api.refusal(CHAT, messages=asked)
    assert not daemon.loader.calls
    result = {"type": "tool_result", "content": [block("a")]}
    note = "tool: [Attachment omitted: this model cannot see images]"
    assert await api.prompt(MESSAGES, messages=[user(result)]) == [note]


async def test_chained_stored_responses_count_an_image_only_once(
    api: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.api.dialects.response_store.MAX_STORED_BYTES", 100_000)
    file = "x" * 30_000
    first = last = (await api.post(RESPONSES, input=[user(input_image(file))])).json()
    for _ in range(3):
        last = (await api.post(RESPONSES, input="More", previous_response_id=last["id"])).json()
    assert not (await api.post(RESPONSES, input=[user(input_image(file * 3))])).json()["store"]
    prompt = await api.prompt(RESPONSES, input="And?", previous_response_id=first["id"])
    assert prompt[0] == f"user: <{file}>"


async def test_only_image_data_may_exceed_max_text_bytes(
    api: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.api.http.body_size.MAX_TEXT_BYTES", 40_000)
    monkeypatch.setattr("pxd.api.http.body_size.MAX_DECODED_BYTES", 60_000)
    large = "x" * 50_000
    document = {"type": "document", "source": {"type": "text", "data": large}}
    for parts, status in (
        ((text("🙂"), block(large), block(large)), 200),
        ((text(large[:30_000]),), 200),
        ((text("🙂"), text(large[:30_000])), 413),
        ((text(large),), 413),
        ((document,), 413),
    ):
        assert (await api.post(MESSAGES, messages=[user(*parts)])).status_code == status
    # As PHP and .NET escape base64.
    body = json.dumps({"messages": [user(text("🙂"), url_part(f"/{large}+AA"))]})
    body = body.replace("/", "\\/").replace("+", "\\u002B")
    assert (await api.http.post(CHAT, content=body)).status_code == 200
