"""The requests of each check. All raise `CheckFailed` and `httpx.HTTPError`."""

import json
import random
import secrets
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from pxd.bench.prompts import prompt_text, random_words
from pxd.bench.timed_request import user_message
from pxd.doctor.full.engine_alone import TOP_K, Completion
from pxd.doctor.full.models import KNOWN_PROMPT
from pxd.doctor.full.private_cluster import TIMEOUT_S, CheckFailed, PrivateNode

TOKENS, TOP_LOGPROBS = 24, 8
LONG_PROMPT, CPU_PROMPT_S = 30_000, 60.0
BATCH_PROMPTS = (5, 40, 100, 300)
MAX_TOKENS_TO_KILL = 1500
_PLAIN: dict[str, Any] = {
    "temperature": 0, "top_k": 0, "top_p": 1, "min_p": 0, "repetition_penalty": 1,
    "presence_penalty": 0, "frequency_penalty": 0, "ignore_eos": True, "timeout": TIMEOUT_S,
}  # fmt: skip


def tokens_per_s(times: Sequence[float]) -> float:
    """The speed of decoding, after the first token."""
    return (len(times) - 1) / max(times[-1] - times[0], 1e-6)


class Requests:
    """Asks the first of `nodes`. A `long_prompt` of 0 is chosen by `long`."""

    def __init__(self, nodes: Sequence[PrivateNode], long_prompt: int) -> None:
        self._nodes, self._node, self.long_prompt = nodes, nodes[0], long_prompt
        text = prompt_text(random_words(64, random.Random(0)))
        self._tokens = self._complete(text, max_tokens=2).prompt
        self._speed = 0.0

    def _prompt(self, length: int) -> list[int]:
        # The first token may be one that the model needs at the start.
        return [self._tokens[0], *random.Random(length).choices(self._tokens[1:], k=length - 1)]

    def _complete(
        self, prompt: str | list[int], on_token: Callable[[], None] = lambda: None, **fields: Any
    ) -> Completion:
        body = _PLAIN | {"prompt": prompt, "max_tokens": TOKENS, "logprobs": TOP_LOGPROBS}
        body |= {"stream": True, "return_token_ids": True, "cache_salt": secrets.token_hex(8)}
        body |= fields
        completion, began = Completion(seed=fields.get("seed")), time.monotonic()
        with self._node.http.stream("POST", "/v1/completions", json=body) as response:
            for line in response.iter_lines():
                if not (data := line.removeprefix("data: ")).startswith("{"):
                    continue
                if error := (chunk := json.loads(data)).get("error"):
                    raise CheckFailed(error["message"])
                [choice] = chunk["choices"]
                completion.prompt += choice.get("prompt_token_ids") or ()
                tops = (choice["logprobs"] or {}).get("top_logprobs", ())
                completion.top += (sorted(top.values(), reverse=True) for top in tops)
                for token in choice.get("token_ids", ()):
                    completion.tokens.append(token)
                    completion.times.append(time.monotonic() - began)
                    on_token()
        if len(completion.tokens) != body["max_tokens"]:
            raise CheckFailed(f"{len(completion.tokens)} of {body['max_tokens']} tokens arrived")
        return completion

    def known(self) -> list[float]:
        """The log probabilities of `KNOWN_PROMPT`'s tokens, but for the first."""
        body = {"prompt": KNOWN_PROMPT, "echo": True, "logprobs": 0, "max_tokens": 0}
        [choice] = self._node.call("/v1/completions", _PLAIN | body)["choices"]
        return list(choice["logprobs"]["token_logprobs"][1:])

    def chat(self, question: str) -> str:
        body = _PLAIN | {"messages": user_message(question), "reasoning_effort": "none"}
        body |= {"max_tokens": 200, "ignore_eos": False}
        [choice] = self._node.call("/v1/chat/completions", body)["choices"]
        return str(choice["message"]["content"] or "")

    def greedy(self) -> list[Completion]:
        """The last is without log probabilities, which can keep a request off a fast path."""
        scored = self._complete(self._tokens)
        plain = self._complete(self._prompt(32), logprobs=None, max_tokens=2 * TOKENS)
        self._speed = tokens_per_s(plain.times)
        return [scored, plain]

    def sampled(self) -> list[Completion]:
        return [self._complete(self._tokens, temperature=1, top_k=TOP_K, seed=7)]

    def batch(self) -> list[Completion]:
        pool = ThreadPoolExecutor(len(BATCH_PROMPTS))
        try:
            return list(pool.map(self._complete, map(self._prompt, BATCH_PROMPTS)))
        finally:
            pool.shutdown(wait=False)  # After Ctrl-C, the requests end with their node.

    def cached(self) -> list[Completion]:
        prompt = self._prompt(BATCH_PROMPTS[-1])
        self._complete(prompt, cache_salt="cached", max_tokens=1)
        return [self._complete(prompt, cache_salt="cached")]

    def long(self) -> list[Completion]:
        status = self._node.status()
        longest = min(self.long_prompt or LONG_PROMPT, status.models[0].context - TOKENS)
        on_cpu = any(
            node.devices[stage.device].label.startswith("cpu")
            for node in status.nodes
            for stage in node.stages
        )
        halvings = (longest // 400).bit_length() - 1 if on_cpu and not self.long_prompt else 0
        for halved in range(max(0, halvings), -1, -1):
            completion = self._complete(self._prompt(longest >> halved))
            # Twice the length takes two to four times as long.
            if 3 * completion.times[0] > CPU_PROMPT_S:
                break
        self.long_prompt = len(completion.prompt)
        return [completion]

    def killed(self) -> list[Completion]:
        """Kill the last stage's executor after the first token, of as many as take a second."""
        before = self._node.status()
        last = before.models[0].pipelines[0][-1].node
        victims = next(node for node in self._nodes if node.status().self_id == last).executors()

        def kill() -> None:
            while victims:
                victims.pop().kill()

        count = min(max(TOKENS, round(self._speed)), MAX_TOKENS_TO_KILL)
        completion = self._complete(self._tokens, kill, max_tokens=count)
        if not any(node.resumed_answers for node in self._node.status().nodes):
            raise CheckFailed("the completion ended before its stage was killed")
        return [completion]
