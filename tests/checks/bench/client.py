"""Asks a server with the load generator of `pxd bench`, also from another network namespace.

For that it runs itself as a program there, which takes a `_Job` in JSON and prints the outcome.
"""

import random
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import TypeVar

import msgspec
import trio

from pxd.bench.chat_stream import ChatServer, RequestFailed
from pxd.bench.load import LoadPattern, run_load
from pxd.bench.metrics import summarize
from pxd.bench.prompts import PromptSizer, prompt_text, random_words
from pxd.bench.timed_request import TIMEOUT_S, BenchRequest, user_message
from pxd.bench.warm_up import warm_up
from tests.support.errors import BenchError

OutcomeT = TypeVar("OutcomeT")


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


class _Job(msgspec.Struct, frozen=True):
    """Without `prompts`, it asks for the server's `PromptSizer`."""

    url: str
    prompts: tuple[str, ...] = ()
    tokens: int = 0
    cache_salt: str = ""
    sampling: Mapping[str, int | float] = {}


class Client:
    """`enter` is the beginning of a command that runs in the server's network namespace. Unless
    `cached`, the server takes no prefix from its cache, not even the chat template's. `sampling`
    has fields of the API; without them, answers are greedy."""

    def __init__(
        self,
        url: str,
        enter: Sequence[str] = (),
        *,
        cached: bool = True,
        sampling: Mapping[str, float] | None = None,
    ) -> None:
        self._sampling = sampling or {}
        self._cache_salt = "bench" if cached else ""
        self._url = f"{url}/v1"
        self._enter = enter

    def generate(self, prompts: Prompts, tokens: int) -> Result:
        """Start one stream for each prompt at once.

        Raises `BenchError` unless each gets exactly `tokens`.
        """
        texts = (each if isinstance(each, str) else each.text(self._sizer) for each in prompts)
        return self._do(
            _Job(self._url, tuple(texts), tokens, self._cache_salt, self._sampling), Result
        )

    @cached_property
    def _sizer(self) -> PromptSizer:
        return self._do(_Job(self._url), PromptSizer)

    def _do(self, job: _Job, kind: type[OutcomeT]) -> OutcomeT:
        if not self._enter:
            return msgspec.convert(_run(job), kind)
        done = subprocess.run(
            [*self._enter, sys.executable, "-m", __name__],
            input=msgspec.json.encode(job),
            capture_output=True,
            timeout=2 * TIMEOUT_S,
            check=False,
        )
        if done.returncode:
            raise BenchError(done.stderr.decode().strip())
        return msgspec.json.decode(done.stdout, type=kind)


def _run(job: _Job) -> Result | PromptSizer:
    server = ChatServer(job.url)
    if not job.prompts:
        try:
            return trio.run(warm_up, server).sizer
        except RequestFailed as error:
            raise BenchError(f"{job.url}: {error}") from error
    requests = [
        BenchRequest(
            messages=user_message(text),
            max_tokens=job.tokens,
            cache_salt=job.cache_salt,
            fields=job.sampling,
        )
        for text in job.prompts
    ]
    run = run_load(server, requests, LoadPattern(streams=len(requests)))
    if run.interrupted:
        raise KeyboardInterrupt
    result, wanted = summarize(run), job.tokens * len(requests)
    if result.failed or result.output_tokens != wanted or not result.ttft_ms:
        why = " ".join([*result.errors, *result.notes])
        raise BenchError(f"{job.url}: {result.output_tokens} of {wanted} tokens came. {why}")
    token_ms = result.tpot_ms.median if result.tpot_ms else 0.0
    return Result(result.ttft_ms.median / 1e3, token_ms / 1e3, result.output_tokens_per_s)


if __name__ == "__main__":
    try:
        outcome = _run(msgspec.json.decode(sys.stdin.buffer.read(), type=_Job))
    except BenchError as failure:
        sys.exit(str(failure))
    print(msgspec.json.encode(outcome).decode())
