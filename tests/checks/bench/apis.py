"""The rows of `scripts/bench llama FILE` that time whole requests, through each API and feature.

A small input is one message. A large one is the next turn of a long conversation that the server
has cached, as an agent sends it, so that the row shows what the API costs and not the prefill.
"""

import random
import re
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import httpx

from pxd.bench.prompts import random_words
from tests.checks.bench import report
from tests.checks.bench.bench import alternate, say
from tests.support.errors import BenchError

OUTPUT_TOKENS = 24
TIMEOUT_S = 600.0
CHAT = "/v1/chat/completions"
_OUTPUT_COUNT = re.compile(r'"(?:completion_tokens|output_tokens|eval_count)": ?(\d+)')

Json = dict[str, Any]


class Size(NamedTuple):
    name: str
    num_turns: int
    num_fields: int
    """Of a schema, and the number of tools."""
    num_logprobs: int
    num_documents: int


SIZES = (Size("small", 0, 2, 1, 1), Size("large", 30, 20, 20, 64))


class Request(NamedTuple):
    path: str
    body: Json


Build = Callable[[Size, int], Request]
"""Makes the request of a round, which is new to the server."""


class Refused(BenchError):
    """The server does not offer this for the model, as with tools that its template lacks."""


def _write_text(num_words: int, seed: str) -> str:
    return " ".join(random_words(num_words, random.Random(seed)))


def _build_messages(size: Size, number: int) -> list[Json]:
    roles = ("user", "assistant") * size.num_turns
    history = [
        {"role": role, "content": _write_text(20, f"turn {index}")}
        for index, role in enumerate(roles)
    ]
    question = f"Write a long story about {_write_text(3, f'question {number}')}."
    return [*history, {"role": "user", "content": question}]


def _build_schema(num_fields: int, name: str) -> Json:
    fields = {f"{name}_{index}": {"type": "string", "minLength": 80} for index in range(num_fields)}
    return {"type": "object", "properties": fields, "required": [*fields]}


def _chat(size: Size, number: int, **fields: object) -> Request:
    body = {"messages": _build_messages(size, number), "max_tokens": OUTPUT_TOKENS, **fields}
    usage = {"include_usage": True}
    return Request(CHAT, body | {"temperature": 0, "stream": True, "stream_options": usage})


def _responses(size: Size, number: int) -> Request:
    messages = [{"type": "message", **message} for message in _build_messages(size, number)]
    body = {"input": messages, "max_output_tokens": OUTPUT_TOKENS}
    return Request("/v1/responses", body | {"temperature": 0, "stream": True})


def _messages(size: Size, number: int) -> Request:
    body = {"messages": _build_messages(size, number), "max_tokens": OUTPUT_TOKENS}
    return Request("/v1/messages", body | {"temperature": 0, "stream": True})


def _ollama(size: Size, number: int) -> Request:
    options = {"num_predict": OUTPUT_TOKENS, "temperature": 0}
    return Request("/api/chat", {"messages": _build_messages(size, number), "options": options})


def _schema(size: Size, number: int) -> Request:
    """Each round has a new schema, so compiling it counts."""
    schema = {"name": "story", "schema": _build_schema(size.num_fields, f"part{number}")}
    return _chat(size, number, response_format={"type": "json_schema", "json_schema": schema})


def _tools(size: Size, number: int) -> Request:
    parameters = _build_schema(1, "story")
    functions = (
        {"name": f"save_{index}", "description": "Saves a story.", "parameters": parameters}
        for index in range(size.num_fields)
    )
    tools = [{"type": "function", "function": function} for function in functions]
    return _chat(size, number, tools=tools, tool_choice="required")


def _logprobs(size: Size, number: int) -> Request:
    return _chat(size, number, logprobs=True, top_logprobs=size.num_logprobs)


def _list_documents(size: Size, number: int) -> list[str]:
    return [_write_text(60, f"document {number} {index}") for index in range(size.num_documents)]


def _embeddings(size: Size, number: int) -> Request:
    return Request("/v1/embeddings", {"input": _list_documents(size, number)})


def _rerank(size: Size, number: int) -> Request:
    query = _write_text(8, f"query {number}")
    return Request("/v1/rerank", {"query": query, "documents": _list_documents(size, number)})


CASES: dict[str, dict[str, Build]] = {
    "": {
        "Chat Completions": _chat,
        "Responses": _responses,
        "Anthropic Messages": _messages,
        "Ollama's chat": _ollama,
        "JSON schema": _schema,
        "tool call": _tools,
        "log probabilities": _logprobs,
    },
    "embedding": {"embeddings": _embeddings},
    "rerank": {"reranking": _rerank},
}
"""By the model's `EncoderTask`."""


class _Reply(NamedTuple):
    seconds: float
    output_tokens: int


def _send(client: httpx.Client, model: str, build: Build, size: Size, number: int) -> _Reply:
    path, body = build(size, number)
    start = time.monotonic()
    try:
        response = client.post(path, json=body | {"model": model})
    except httpx.HTTPError as error:
        raise BenchError(f"{path} fails: {error}") from error
    seconds = time.monotonic() - start
    if response.is_error:
        failure = Refused if response.status_code == httpx.codes.BAD_REQUEST else BenchError
        raise failure(f"{response.url}: {response.text}")
    return _Reply(seconds, max(map(int, _OUTPUT_COUNT.findall(response.text)), default=0))


def compare_apis(
    ours: str, theirs: str, model: str, task: str, sizes: Sequence[Size], rounds: int
) -> Iterator[report.Row]:
    """Time the servers at two URLs in turns. Raises `BenchError`."""
    connect = partial(httpx.Client, timeout=TIMEOUT_S, trust_env=False)
    with connect(base_url=ours) as our_client, connect(base_url=theirs) as their_client:
        for size in sizes:
            for name, build in CASES[task].items():
                title = f"{name}, {size.name}"
                say(f"measuring {title}")
                # llama-server does not speak Ollama's API.
                their_build = _chat if build is _ollama else build
                sides = (
                    partial(_send, our_client, model, build, size),
                    partial(_send, their_client, model, their_build, size),
                )
                try:
                    yield _compare(title, alternate(1 + rounds, *sides))
                except Refused as error:
                    say(f"left out: {error}")


def _compare(title: str, replies: list[list[_Reply]]) -> report.Row:
    """The first round fills the caches, and does not count."""
    ours, theirs = (side[1:] for side in replies)
    if len({reply.output_tokens for reply in ours + theirs}) > 1:
        title += " (unequal outputs)"
    milliseconds = ([1000 * reply.seconds for reply in side] for side in (ours, theirs))
    return report.compare(title, "ms", *milliseconds, more_is_better=False)
