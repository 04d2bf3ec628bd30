"""Replays a coding agent's session against a server, and times its turns."""

import secrets
import statistics
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import msgspec
import trio

from pxd.bench.agent_session import SYSTEM, Kind, Turn, write_session
from pxd.bench.chat_stream import ChatChunk, RequestFailed, TokenCount, get, list_models
from pxd.bench.timed_request import BenchRequest, timed, user_message
from pxd.bench.warm_up import WarmServer

SAMPLE_LINES = 60
CHARS_PER_TOKEN = 3.0
"""For a server that counts no tokens. Few tokenizers need more tokens for code."""
NO_REASONING = {"reasoning_effort": "none", "chat_template_kwargs": {"enable_thinking": False}}
"""Reasoning would use up an editing turn before the edit begins."""


class TurnResult(msgspec.Struct, frozen=True, kw_only=True):
    """`seconds` is `measured_s`, plus the time that an answer which ended early would have taken
    for its remaining tokens. `copied` is the share of its characters in lines of the prompt."""

    kind: Kind
    seconds: float
    measured_s: float
    ttft_s: float | None
    prompt_tokens: int | None
    cached_tokens: int | None
    output_tokens: int
    planned_output_tokens: int
    copied: float


class _Running(msgspec.Struct):
    name: str
    context_length: TokenCount | None = None


class _OllamaModels(msgspec.Struct):
    models: list[_Running]


async def server_context(warm: WarmServer, timeout_s: float) -> int | None:
    """The context of the server's model; None if the server does not say."""
    root = replace(warm.server, url=warm.server.url.removesuffix("/v1"))
    contexts: dict[str, int | None] = {}
    with trio.move_on_after(timeout_s), suppress(RequestFailed):
        contexts = {each.id: each.context for each in await list_models(warm.server)}
        if not any(contexts.values()):
            running = (await get(root, "api/ps", _OllamaModels)).models
            contexts = {each.name: each.context_length for each in running}
    return contexts.get(warm.model) or min(filter(None, contexts.values()), default=None)


async def fit_session(warm: WarmServer, context: int, timeout_s: float) -> list[Turn]:
    """Learn how the server counts the tokens of code, and write a session that fits `context`.
    Raises `RequestFailed`."""
    draft = write_session(context, CHARS_PER_TOKEN)
    lines = "\n".join(turn.message + turn.answer for turn in draft).split("\n")
    sample = "\n".join(lines[:: len(lines) // SAMPLE_LINES + 1])
    request = BenchRequest(messages=user_message(sample), max_tokens=1)
    tokens = (await timed(warm.server, request, timeout_s)).prompt_tokens or 0
    if tokens <= warm.sizer.overhead:
        return draft
    return write_session(context, min(max(len(sample) / (tokens - warm.sizer.overhead), 1), 6))


async def replay_session(
    warm: WarmServer, turns: Sequence[Turn], timeout_s: float
) -> AsyncIterator[TurnResult]:
    """Raises `RequestFailed`, also if the server shortens the conversation."""
    # Not every server knows `cache_salt`, so the text must differ from earlier runs', too.
    salt = str(10**6 + secrets.randbelow(10**6))
    messages = [{"role": "system", "content": f"Session {salt}. {SYSTEM}"}]
    fields: dict[str, Any] = NO_REASONING if warm.server.extensions else {}
    pieces: list[str] = []
    before = 0

    def keep(chunk: ChatChunk) -> None:
        pieces.extend(choice.delta.content or "" for choice in chunk.choices or ())

    for turn in turns:
        messages += user_message(turn.message)
        pieces.clear()
        # No `ignore_eos`: what a model writes past its end is often a loop, which drafts predict.
        request = BenchRequest(
            messages=messages,
            max_tokens=turn.output_tokens,
            ignore_eos=False,
            cache_salt=salt,
            fields=fields,
        )
        timing = await timed(warm.server, request, timeout_s, keep)
        if timing.prompt_tokens and timing.prompt_tokens <= before:
            raise RequestFailed(f"the server truncated the conversation at {before:,} tokens")
        before = timing.prompt_tokens or 0
        measured, missing = timing.ended - timing.sent, turn.output_tokens - timing.output_tokens
        prompt, lines = "".join(each["content"] for each in messages), "".join(pieces).split("\n")
        yield TurnResult(
            kind=turn.kind,
            seconds=measured + max(missing, 0) * (timing.tpot_s or 0.0),
            measured_s=measured,
            ttft_s=timing.ttft_s,
            prompt_tokens=timing.prompt_tokens,
            cached_tokens=timing.cached_tokens,
            output_tokens=timing.output_tokens,
            planned_output_tokens=turn.output_tokens,
            copied=sum(len(line) for line in lines if line in prompt) / (sum(map(len, lines)) or 1),
        )
        messages.append({"role": "assistant", "content": turn.answer})


def median_seconds(results: Sequence[TurnResult]) -> dict[Kind, float]:
    return {
        kind: statistics.median(each.seconds for each in results if each.kind == kind)
        for kind in dict.fromkeys(each.kind for each in results)
    }
