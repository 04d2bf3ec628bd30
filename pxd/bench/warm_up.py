"""Warms a server up, and finds out which requests it takes and how it counts tokens.

Two prompts of different lengths give two token counts. The line through them has the tokens per
word and the chat template's overhead, with which later prompts are sized. Extensions are request
fields that OpenAI's API lacks, such as `ignore_eos`.
"""

import random
from dataclasses import dataclass, replace

import trio

from pxd.bench.chat_stream import (
    ChatServer,
    ErrorResponse,
    RequestFailed,
    list_models,
    sanitize_server_text,
)
from pxd.bench.prompts import WORDS, PromptSizer, prompt_text, random_words
from pxd.bench.timed_request import (
    TIMEOUT_S,
    BenchRequest,
    RequestTiming,
    time_request,
    user_message,
)
from pxd.views.formats import format_list

SHORT_PROMPT_WORDS = 4
OUTPUT_TOKENS = 8
BAD_REQUEST_STATUSES = (400, 404, 422)


@dataclass(frozen=True)
class WarmServer:
    """A `server` that answers. `sample` is a short request that it served alone, once warm."""

    server: ChatServer
    sizer: PromptSizer
    sample: RequestTiming

    @property
    def model(self) -> str:
        """The model's name, fit for printing; empty if the server does not say."""
        return self.sample.model or sanitize_server_text(self.server, self.server.model)


async def warm_up(server: ChatServer, timeout_s: float = TIMEOUT_S) -> WarmServer:
    """Send two short requests, and a few more to a server that refuses the first.

    Raises `RequestFailed`.
    """
    server, short = await _negotiate_settings(server, timeout_s)
    sample = await time_request(
        server, _build_request(SHORT_PROMPT_WORDS + len(WORDS), OUTPUT_TOKENS), timeout_s
    )
    sizer = PromptSizer()
    if short.prompt_tokens and sample.prompt_tokens and sample.prompt_tokens > short.prompt_tokens:
        # Under one token for a word is not plausible, and would make prompts huge.
        per_word = max(1.0, (sample.prompt_tokens - short.prompt_tokens) / len(WORDS))
        overhead = max(0.0, short.prompt_tokens - SHORT_PROMPT_WORDS * per_word)
        sizer = PromptSizer(overhead=overhead, tokens_per_word=per_word)
    return WarmServer(server, sizer, sample)


def _build_request(num_words: int, max_tokens: int) -> BenchRequest:
    text = prompt_text(random_words(num_words, random.Random()))
    return BenchRequest(messages=user_message(text), max_tokens=max_tokens)


async def _negotiate_settings(
    server: ChatServer, timeout_s: float
) -> tuple[ChatServer, RequestTiming]:
    """Find settings that the server accepts. Return them, and the timing of the request.

    Some servers refuse fields that they do not know, and some insist on a model. Their list of
    models is the last resort, because mlx_lm.server lists all that it could load.
    """
    try:
        return await _probe_extensions(server, timeout_s)
    except ErrorResponse as refusal:
        if server.model or refusal.status not in BAD_REQUEST_STATUSES:
            raise
        models: list[str] = []
        try:
            with trio.move_on_after(timeout_s):
                models = [model.id for model in await list_models(server)]
        except RequestFailed:
            raise refusal from None
        if not models:
            raise
        if len(models) > 1:
            names = format_list(sanitize_server_text(server, name) for name in models)
            details = filter(None, (refusal.detail, f"choose a model with --model: {names}"))
            raise RequestFailed(refusal.kind, "; ".join(details)) from refusal
    return await _probe_extensions(replace(server, model=models[0]), timeout_s)


async def _probe_extensions(
    server: ChatServer, timeout_s: float
) -> tuple[ChatServer, RequestTiming]:
    try:
        return server, await time_request(server, _build_request(SHORT_PROMPT_WORDS, 2), timeout_s)
    except ErrorResponse as refusal:
        if refusal.status not in BAD_REQUEST_STATUSES:
            raise
    plain = replace(server, supports_extensions=False)
    return plain, await time_request(plain, _build_request(SHORT_PROMPT_WORDS, 2), timeout_s)
