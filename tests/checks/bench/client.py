"""Asks a server with the load generator of `pxd bench`."""

import random
from collections.abc import Sequence
from functools import cached_property

import msgspec
import trio

from pxd.bench.chat_stream import ChatServer, RequestFailed
from pxd.bench.load import LoadPattern, run_load
from pxd.bench.metrics import summarize
from pxd.bench.prompts import PromptSizer, prompt_text, random_words
from pxd.bench.timed_request import BenchRequest, user_message
from pxd.bench.warm_up import warm_up
from tests.support.errors import BenchError


class RandomPrompt(msgspec.Struct, frozen=True):
    """A prompt of `tokens`, the chat template's included. Equal seeds begin alike."""

    tokens: int
    seed: str

    def text(self, sizer: PromptSizer) -> str:
        return prompt_text(
            random_words(sizer.count_words_for(self.tokens), random.Random(self.seed))
        )


Prompts = Sequence[str | RandomPrompt]


class Result(msgspec.Struct, frozen=True):
    """The medians of the streams' TTFT and TPOT, and the output of all of them together."""

    ttft_s: float
    token_s: float
    tokens_per_s: float


class Client:
    """Unless `cached`, the server takes no prefix from its cache, not even the chat template's."""

    def __init__(self, url: str, *, cached: bool = True) -> None:
        self._cache_salt = "bench" if cached else ""
        self._server = ChatServer(f"{url}/v1")

    def generate(self, prompts: Prompts, tokens: int) -> Result:
        """Start one stream for each prompt at once.

        Raises `BenchError` unless each gets exactly `tokens`.
        """
        texts = (each if isinstance(each, str) else each.text(self._sizer) for each in prompts)
        requests = [
            BenchRequest(
                messages=user_message(text), max_tokens=tokens, cache_salt=self._cache_salt
            )
            for text in texts
        ]
        run = run_load(self._server, requests, LoadPattern(streams=len(requests)))
        if run.interrupted:
            raise KeyboardInterrupt
        result = summarize(run)
        wanted = tokens * len(requests)
        if result.failed or result.output_tokens != wanted or not result.ttft_ms:
            why = " ".join([*result.errors, *result.notes])
            url = self._server.url
            raise BenchError(f"{url}: {result.output_tokens} of {wanted} tokens came. {why}")
        token_ms = result.tpot_ms.median if result.tpot_ms else 0.0
        return Result(result.ttft_ms.median / 1e3, token_ms / 1e3, result.output_tokens_per_s)

    @cached_property
    def _sizer(self) -> PromptSizer:
        try:
            return trio.run(warm_up, self._server).sizer
        except RequestFailed as error:
            raise BenchError(f"{self._server.url}: {error}") from error
