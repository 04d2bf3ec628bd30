"""Reads a file of conversations, in OpenAI's or ShareGPT's format, as requests."""

import secrets
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any

import msgspec

from pxd.bench.timed_request import BenchRequest, user_message
from pxd.bounds import DECODE_ERRORS, MAX_CONTEXT
from pxd.text import TextError, decode_utf8

MAX_FILE_BYTES = 1 << 30
SHAREGPT_ROLES = {"human": "user", "gpt": "assistant", "chatgpt": "assistant"}
SHAREGPT_ROLES |= {"bing": "assistant", "bard": "assistant"}
FORMATS = (
    'A file has one JSON object on each line, or a JSON list of them: {"messages": [{"role": '
    '"user", "content": "Hi"}]}, {"prompt": "Hi"}, or ShareGPT\'s {"conversations": [{"from": '
    '"human", "value": "Hi"}]}'
)

_MaxTokens = Annotated[int, msgspec.Meta(ge=1, le=MAX_CONTEXT)]


class BadConversations(Exception):
    """The file cannot be used; the message says where and why."""


class _ShareGptTurn(msgspec.Struct):
    speaker: str = msgspec.field(name="from")
    value: str


class _Entry(msgspec.Struct):
    messages: list[dict[str, Any]] | None = None
    conversations: list[_ShareGptTurn] | None = None
    prompt: str | None = None
    tools: list[dict[str, Any]] | None = None
    response_format: dict[str, Any] | None = None
    max_tokens: _MaxTokens | None = None
    max_completion_tokens: _MaxTokens | None = None
    body: "_Entry | None" = None
    """OpenAI's batch files have the request here."""

    def all_messages(self) -> list[dict[str, Any]]:
        if self.messages is not None:
            return self.messages
        if self.conversations is not None:
            return [
                {"role": SHAREGPT_ROLES.get(turn.speaker, turn.speaker), "content": turn.value}
                for turn in self.conversations
            ]
        if self.prompt is not None:
            return user_message(self.prompt)
        raise ValueError("it has no `messages`, `conversations` or `prompt`")


def read_conversations(
    file: Path, output_tokens: int | None, default_tokens: int
) -> list[BenchRequest]:
    """Return one request for each conversation, without the assistant's last answer.

    An answer has exactly `output_tokens`. Without that, it ends by itself, at the latest after the
    entry's `max_tokens` or else `default_tokens`. Conversations in which only the assistant speaks
    are left out; ShareGPT has some. Raises `BadConversations`.
    """
    requests = []
    for where, raw in _read_entries(file):
        try:
            entry = msgspec.json.decode(raw, type=_Entry)
            entry = entry.body or entry
            messages = entry.all_messages()
        except (*DECODE_ERRORS, ValueError) as error:
            raise BadConversations(f"{file}, {where}: {error}. {FORMATS}") from error
        while messages and messages[-1].get("role") == "assistant":
            messages.pop()
        entry_limit = entry.max_completion_tokens or entry.max_tokens
        fields = {"tools": entry.tools, "response_format": entry.response_format}
        if messages:
            request = BenchRequest(
                messages=messages,
                max_tokens=output_tokens or entry_limit or default_tokens,
                ignore_eos=output_tokens is not None,
                fields={name: value for name, value in fields.items() if value},
            )
            requests.append(request)
    if not requests:
        raise BadConversations(f"{file} has no conversation. {FORMATS}")
    return requests


def _read_entries(file: Path) -> list[tuple[str, bytes | msgspec.Raw]]:
    """Return each entry's location for errors and its JSON, from JSON lines or a JSON list."""
    try:
        with file.open("rb") as opened:
            data = opened.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise BadConversations(f"cannot read {file}: {error.strerror}") from error
    if len(data) > MAX_FILE_BYTES:
        raise BadConversations(f"{file} is larger than 1 GiB; use a part of it")
    try:
        data = decode_utf8(data).encode()
    except TextError as error:
        raise BadConversations(f"{file}: {error}") from error
    try:
        whole = msgspec.json.decode(data, type=msgspec.Raw)
    except DECODE_ERRORS:
        # The file is not one JSON value, so read it as JSON lines.
        lines = enumerate(data.splitlines(), 1)
        return [(f"line {number}", line) for number, line in lines if line.strip()]
    is_list = data.lstrip().startswith(b"[")
    entries = msgspec.json.decode(data, type=list[msgspec.Raw]) if is_list else [whole]
    return [(f"entry {number}", entry) for number, entry in enumerate(entries, 1)]


def replay(requests: Sequence[BenchRequest]) -> Iterator[BenchRequest]:
    """Yield the requests in order, endlessly.

    Requests of one pass may share cached prefixes, as they would in real use. Each pass has its own
    cache salt, so that it gains nothing from earlier passes.
    """
    while True:
        salt = secrets.token_hex(16)
        yield from (msgspec.structs.replace(request, cache_salt=salt) for request in requests)
