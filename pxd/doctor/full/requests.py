"""The requests of each check. All raise `CheckFailed` and `httpx.HTTPError`.

`pxd doctor --full` sends these to its private nodes. Each public method exercises one feature, such
as batching or the prefix cache. Most return completions, which are later compared with the bare
engine's.
"""

import json
import random
import secrets
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from typing import Any

from pxd.bench.prompts import prompt_text, random_words
from pxd.bench.timed_request import user_message
from pxd.doctor.full.engine_alone import TOP_K, Completion
from pxd.doctor.full.models import KNOWN_PROMPT
from pxd.doctor.full.private_cluster import TIMEOUT_S, CheckFailed, PrivateNode, check_response
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.server_events import DONE, EventParser

NUM_OUTPUT_TOKENS = 24
TOP_LOGPROBS = 8
LONG_PROMPT = 30_000
MIN_LONG_PROMPT = 400
CPU_PROMPT_S = 60.0
"""On a CPU, the long prompt is shortened so that its prefill takes about this long at most."""
BATCH_PROMPTS = (5, 40, 100, 300)
"""The lengths in tokens of the prompts that run concurrently."""
MAX_TOKENS_TO_KILL = 1500
MAX_EVENT_BYTES = 64 << 20
# Greedy decoding, whatever sampling defaults the model has.
_GREEDY_PARAMS: dict[str, Any] = {
    "temperature": 0, "top_k": 0, "top_p": 1, "min_p": 0, "repetition_penalty": 1,
    "presence_penalty": 0, "frequency_penalty": 0, "ignore_eos": True, "timeout": TIMEOUT_S,
}  # fmt: skip


def tokens_per_s(times: Sequence[float]) -> float:
    """Return the decode speed, given the arrival time of each token."""
    return (len(times) - 1) / max(times[-1] - times[0], 1e-6)


class CheckClient:
    """Sends the requests of the checks to the first of `nodes`.

    `long_prompt_tokens` is the length for `run_long_prompt`, which picks and stores one if it is
    None.
    """

    def __init__(self, nodes: Sequence[PrivateNode], long_prompt_tokens: int | None) -> None:
        self._nodes = nodes
        self._node = nodes[0]
        self.long_prompt_tokens = long_prompt_tokens
        # There is no tokenizer here, so a first request supplies valid token ids for all prompts.
        text = prompt_text(random_words(64, random.Random(0)))
        self._prompt_ids = self._complete(text, max_tokens=2).prompt
        self._tokens_per_s = 0.0
        """The decode speed, which `run_greedy` measures and `run_with_killed_stage` uses."""

    def _random_prompt(self, length: int) -> list[int]:
        # The first token may be one that the model needs at the start.
        return [
            self._prompt_ids[0],
            *random.Random(length).choices(self._prompt_ids[1:], k=length - 1),
        ]

    def _complete(
        self, prompt: str | list[int], on_start: Callable[[], None] = lambda: None, **fields: Any
    ) -> Completion:
        """Stream one completion. `fields` override the defaults in the request's body."""
        body = _GREEDY_PARAMS | {
            "prompt": prompt,
            "max_tokens": NUM_OUTPUT_TOKENS,
            "logprobs": TOP_LOGPROBS,
            "stream_options": {"include_usage": True},
        }
        # A random salt keeps the request from hitting the prefix cache.
        body |= {"stream": True, "return_token_ids": True, "cache_salt": secrets.token_hex(8)}
        body |= fields
        completion = Completion(seed=fields.get("seed"))
        began = time.monotonic()
        with self._node.http.stream("POST", "/v1/completions", json=body) as response:
            check_response(response)
            parser = EventParser(MAX_EVENT_BYTES)
            for name, data in chain.from_iterable(map(parser.feed, response.iter_bytes())):
                if name != b"data" or data == DONE:
                    continue
                chunk = json.loads(data)
                if error := chunk.get("error"):
                    raise CheckFailed(error["message"])
                if usage := chunk.get("usage"):
                    completion.num_cached = usage["prompt_tokens_details"]["cached_tokens"]
                if not chunk["choices"]:  # A slow prompt also gets keep-alive chunks.
                    continue
                [choice] = chunk["choices"]
                if prompt_ids := choice.get("prompt_token_ids"):  # Sent at the first token.
                    completion.prompt = prompt_ids
                    completion.prefill_s = time.monotonic() - began
                    on_start()
                tops = (choice["logprobs"] or {}).get("top_logprobs", ())
                completion.top += (sorted(top.values(), reverse=True) for top in tops)
                for token in choice.get("token_ids", ()):
                    completion.tokens.append(token)
                    completion.times.append(time.monotonic() - began)
        if len(completion.tokens) != body["max_tokens"]:
            raise CheckFailed(f"{len(completion.tokens)} of {body['max_tokens']} tokens arrived")
        return completion

    def score_known_prompt(self) -> list[float]:
        """Return the log probabilities of `KNOWN_PROMPT`'s tokens, except the first."""
        body = {"prompt": KNOWN_PROMPT, "echo": True, "logprobs": 0, "max_tokens": 0}
        [choice] = self._node.call("/v1/completions", _GREEDY_PARAMS | body)["choices"]
        return list(choice["logprobs"]["token_logprobs"][1:])

    def chat(self, question: str) -> str:
        body = _GREEDY_PARAMS | {"messages": user_message(question), "reasoning_effort": "none"}
        body |= {"max_tokens": 200, "ignore_eos": False}
        [choice] = self._node.call("/v1/chat/completions", body)["choices"]
        return str(choice["message"]["content"] or "")

    def run_greedy(self) -> list[Completion]:
        """Decode with log probabilities, and then without, as they can rule out a fast path."""
        scored = self._complete(self._prompt_ids)
        plain = self._complete(
            self._random_prompt(32), logprobs=None, max_tokens=2 * NUM_OUTPUT_TOKENS
        )
        self._tokens_per_s = tokens_per_s(plain.times)
        return [scored, plain]

    def time_decoding(self) -> float:
        """Return the tokens per second in a new, short conversation."""
        return tokens_per_s(self._complete(self._random_prompt(8), logprobs=None).times)

    def cache_prompt(self, length: int) -> None:
        self._complete(self._random_prompt(length), logprobs=None, max_tokens=2)

    def run_sampled(self) -> list[Completion]:
        return [self._complete(self._prompt_ids, temperature=1, top_k=TOP_K, seed=7)]

    def run_batch(self) -> list[Completion]:
        pool = ThreadPoolExecutor(len(BATCH_PROMPTS))
        try:
            return list(pool.map(self._complete, map(self._random_prompt, BATCH_PROMPTS)))
        finally:
            pool.shutdown(wait=False)  # After Ctrl-C, the requests end with their node.

    def run_long_prompt(self) -> list[Completion]:
        """Complete a long prompt. On a CPU, start short and double it while time allows.

        If the model has a prefix cache, send the prompt again, and return that completion first.
        Only a long one exceeds the model's windows, and what its indexer picks.
        """
        status = self._node.status()
        longest = min(
            self.long_prompt_tokens or LONG_PROMPT, status.models[0].context - NUM_OUTPUT_TOKENS
        )
        on_cpu = any(
            node.devices[stage.device].label.startswith("cpu")
            for node in status.nodes
            for stage in node.stages
        )
        lengths = [longest]
        if on_cpu and self.long_prompt_tokens is None:
            while lengths[-1] // 2 >= MIN_LONG_PROMPT:
                lengths.append(lengths[-1] // 2)
        for length in reversed(lengths):
            salt = secrets.token_hex(8)
            completion = self._complete(self._random_prompt(length), cache_salt=salt)
            # Twice the length takes two to four times as long.
            if 3 * completion.prefill_s > CPU_PROMPT_S:
                break
        self.long_prompt_tokens = len(completion.prompt)
        if any("no prefix caching" in note for note in status.models[0].lacks):
            return [completion]
        hit = self._complete(completion.prompt, cache_salt=salt)
        if hit.num_cached < len(hit.prompt) - 2 * BLOCK_TOKENS:
            raise CheckFailed(
                f"sent again, only {hit.num_cached:,} of its {len(hit.prompt):,} tokens were cached"
            )
        return [hit, completion]

    def run_with_killed_stage(self) -> list[Completion]:
        """Generate for about a second, and kill the last stage's executor at the first token."""
        status = self._node.status()
        stages = status.models[0].pipelines[0]  # The cluster has only this pipeline.
        last_node_id = stages[-1].node
        last_node = next(node for node in self._nodes if node.status().self_id == last_node_id)
        victims = last_node.executors()

        def kill() -> None:
            for victim in victims:
                victim.kill()

        num_tokens = min(max(NUM_OUTPUT_TOKENS, round(self._tokens_per_s)), MAX_TOKENS_TO_KILL)
        completion = self._complete(self._prompt_ids, kill, max_tokens=num_tokens)
        if not any(node.resumed_answers for node in self._node.status().nodes):
            raise CheckFailed("the completion ended before its stage was killed")
        return [completion]
