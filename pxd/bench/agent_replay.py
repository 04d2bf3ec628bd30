"""Replays a coding agent's session against a server, and times its turns."""

import secrets
import statistics
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import msgspec
import trio

from pxd.bench.agent_session import SYSTEM_PROMPT, Turn, TurnKind, write_session
from pxd.bench.chat_stream import ChatChunk, RequestFailed, TokenCount, get_json, list_models
from pxd.bench.timed_request import BenchRequest, time_request, user_message
from pxd.bench.warm_up import WarmServer

SAMPLE_LINES = 60
CHARS_PER_TOKEN = 3.0
"""Assumed if the server reports no token counts. Few tokenizers need more tokens for code."""
NO_REASONING = {"reasoning_effort": "none", "chat_template_kwargs": {"enable_thinking": False}}
"""Reasoning would use up an editing turn before the edit begins."""


class TurnResult(msgspec.Struct, frozen=True, kw_only=True):
    """The timing of one turn.

    Attributes:
        seconds: `measured_s`, plus the time that an output which ended early would have taken for
            its remaining tokens.
        copied: The fraction of the output's characters that are in lines copied from the prompt.
    """

    kind: TurnKind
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


async def fetch_context_length(warm: WarmServer, timeout_s: float) -> int | None:
    """Return the context length of the server's model, or None if the server does not say."""
    root = replace(warm.server, url=warm.server.url.removesuffix("/v1"))
    contexts: dict[str, int | None] = {}
    with trio.move_on_after(timeout_s), suppress(RequestFailed):
        contexts = {model.id: model.context for model in await list_models(warm.server)}
        if not any(contexts.values()):
            # Ollama reports contexts only in its own API.
            running = (await get_json(root, "api/ps", _OllamaModels)).models
            contexts = {model.name: model.context_length for model in running}
    if context := contexts.get(warm.model):
        return context
    # The model is not listed under this name, so assume the smallest context.
    return min(filter(None, contexts.values()), default=None)


async def build_calibrated_session(warm: WarmServer, context: int, timeout_s: float) -> list[Turn]:
    """Learn how the server counts the tokens of code, and write a session that fits `context`.
    Raises `RequestFailed`."""
    draft = write_session(context, CHARS_PER_TOKEN)
    lines = "\n".join(turn.message + turn.answer for turn in draft).split("\n")
    # Take up to `SAMPLE_LINES` lines, spread evenly over the session.
    sample = "\n".join(lines[:: len(lines) // SAMPLE_LINES + 1])
    request = BenchRequest(messages=user_message(sample), max_tokens=1)
    tokens = (await time_request(warm.server, request, timeout_s)).prompt_tokens or 0
    if tokens <= warm.sizer.overhead:
        # The server reports no usable token count.
        return draft
    chars_per_token = len(sample) / (tokens - warm.sizer.overhead)
    # Keep the ratio within a plausible range, whatever the server claims.
    return write_session(context, min(max(chars_per_token, 1), 6))


async def replay_session(
    warm: WarmServer, turns: Sequence[Turn], timeout_s: float
) -> AsyncIterator[TurnResult]:
    """Send the turns as one growing conversation, and yield the result of each.

    Raises `RequestFailed` if a request fails, or if the server truncates the conversation.
    """
    # Not every server knows `cache_salt`, so the text must differ from earlier runs', too.
    salt = str(10**6 + secrets.randbelow(10**6))
    messages = [{"role": "system", "content": f"Session {salt}. {SYSTEM_PROMPT}"}]
    fields: dict[str, Any] = NO_REASONING if warm.server.supports_extensions else {}
    pieces: list[str] = []
    previous_tokens = 0

    def collect_text(chunk: ChatChunk) -> None:
        pieces.extend(choice.delta.content or "" for choice in chunk.choices or ())

    for turn in turns:
        messages += user_message(turn.message)
        pieces.clear()
        # No `ignore_eos`: past its EOS a model often loops, which flatters speculative decoding.
        request = BenchRequest(
            messages=messages,
            max_tokens=turn.output_tokens,
            ignore_eos=False,
            cache_salt=salt,
            fields=fields,
        )
        timing = await time_request(warm.server, request, timeout_s, collect_text)
        if timing.prompt_tokens and timing.prompt_tokens <= previous_tokens:
            raise RequestFailed(
                f"the server truncated the conversation at {previous_tokens:,} tokens"
            )
        previous_tokens = timing.prompt_tokens or 0
        measured_s = timing.ended_at - timing.sent_at
        num_missing_tokens = turn.output_tokens - timing.output_tokens
        prompt = "".join(message["content"] for message in messages)
        yield TurnResult(
            kind=turn.kind,
            seconds=measured_s + max(num_missing_tokens, 0) * (timing.tpot_s or 0.0),
            measured_s=measured_s,
            ttft_s=timing.ttft_s,
            prompt_tokens=timing.prompt_tokens,
            cached_tokens=timing.cached_tokens,
            output_tokens=timing.output_tokens,
            planned_output_tokens=turn.output_tokens,
            copied=_copied_fraction("".join(pieces), prompt),
        )
        # Continue with the scripted answer, so that all servers get the same prompts.
        messages.append({"role": "assistant", "content": turn.answer})


def _copied_fraction(output: str, prompt: str) -> float:
    lines = output.split("\n")
    num_chars = sum(len(line) for line in lines)
    num_copied = sum(len(line) for line in lines if line in prompt)
    return num_copied / num_chars if num_chars else 0.0


def median_seconds(results: Sequence[TurnResult]) -> dict[TurnKind, float]:
    """Return the median time of each kind of turn, in the order in which the kinds first occur."""
    by_kind: dict[TurnKind, list[float]] = {}
    for result in results:
        by_kind.setdefault(result.kind, []).append(result.seconds)
    return {kind: statistics.median(seconds) for kind, seconds in by_kind.items()}
