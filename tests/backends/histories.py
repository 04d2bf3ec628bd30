"""Random conversations on any engine: whatever a turn finds cached, its answer is the uncached one.

Turns append to an answer, cut it as a stop string does, drop it, or begin anew. They run alone and
together, with wrong drafts, small pools, two salts, cancels, failed saves and restarts.
"""

import random
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from unittest.mock import patch

import pytest

from pxd.scheduler.blocks import BLOCK_TOKENS
from tests.backends.scheduled import Proposer, ScheduledPipeline
from tests.pipeline.driven_head import Answer

MESSAGE_END = 1
NUM_CHATS = 3
ROUNDS_PER_SESSION = 8


class History:
    """`uncached` answers a prompt with so many tokens. `tolerance` is for log probabilities."""

    def __init__(
        self,
        pipeline: ScheduledPipeline,
        uncached: Callable[[list[int], int], Answer],
        seed: int,
        tolerance: float = 0.0,
    ) -> None:
        self._pipeline = pipeline
        self._uncached = uncached
        self._tolerance = tolerance
        self._dice = random.Random(seed)
        self._system = self._message(self._dice.choice([70, 270]))
        self._chats: list[tuple[list[int], list[int]]] = [(self._system, [])] * NUM_CHATS
        self._texts: dict[bytes, list[list[int]]] = {b"owner": [[]], b"guest": [[]]}  # by salt
        self._drafted: list[int] = []
        self._has_failed = False
        self._num_partial_hits = 0

    def run(self, num_sessions: int) -> None:
        for _ in range(num_sessions):
            self._restart()
            for _ in range(ROUNDS_PER_SESSION):
                self._take_turns()
        assert self._num_partial_hits >= num_sessions

    def _message(self, length: int) -> list[int]:
        return [*self._dice.choices(range(5, 90), k=length), MESSAGE_END]

    def _restart(self) -> None:
        dice = self._dice
        stages = [info.capabilities for info in self._pipeline.infos]
        offered = [stage.num_checkpoints for stage in stages if stage.has_state]
        self._pipeline.start(
            lambda: Proposer(self._drafted),
            kv_tokens=dice.choice([768, 2048]),
            host_checkpoints=min([dice.choice([1, 2, 4, 16, 16]), *offered]),
            prefill_chunk=dice.choice([50, 2048]),
            max_in_flight=dice.randint(1, 3),
        )

    def _next_prompt(self, prompt: list[int], answer: list[int]) -> list[int]:
        changed = [prompt + answer[:-3], prompt[:-2], self._system]
        kept = self._dice.choice([prompt + answer] * 6 + changed)
        if len(kept) > 500:
            kept = self._system
        if self._dice.random() < 0.15:
            return kept
        return kept + self._message(self._dice.choice([0, 3, 17, 40, 90]))

    def _break_saves(self) -> AbstractContextManager[object]:
        """Sometimes, make a stage fail to copy its state, or to write to its disk."""
        engine = self._dice.choice(self._pipeline.engines)
        faults = [patch.object(engine.runner.kv_cache, "read_state", side_effect=RuntimeError)]
        if engine.offload_files is not None:
            faults.append(patch.object(engine.offload_files, "write", side_effect=OSError))
        return self._dice.choice(faults) if self._dice.random() < 0.15 else nullcontext()

    def _take_turns(self) -> None:
        dice = self._dice
        pipeline = self._pipeline
        chats = dice.sample(range(NUM_CHATS), dice.choice([1, 1, 1, 2, 3]))
        prompts = [self._next_prompt(*self._chats[chat]) for chat in chats]
        count = dice.choice([1, 5, 12, 20])
        expected = [self._uncached(prompt, count) for prompt in prompts]
        self._drafted = prompts[0] + expected[0].tokens
        eos = frozenset(expected[0].tokens[count // 2 + 1 :][: dice.randint(0, 1)])
        salt = b"guest" if dice.random() < 0.15 else b"owner"
        cancel_at = len(pipeline.steps) + dice.randint(1, 40)
        cancelled = []

        def cancel_once() -> None:
            if len(pipeline.steps) == cancel_at and pipeline.scheduler.request_ids:
                cancelled.append(dice.choice(pipeline.scheduler.request_ids))
                pipeline.head.drop(cancelled[0])

        can_draft = all(info.capabilities.can_rollback for info in pipeline.infos)
        with self._break_saves() as fault:
            # A failed step's releases and copies are sent again with the next round's first step.
            may_fail = fault is not None or self._has_failed
            outputs = pipeline.run(
                prompts,
                count,
                drafts=dice.choice([0, 3, 7]) if can_draft else 0,
                stores=dice.choice(["all", "all-now", "evicted"]),
                arrivals=[dice.choice([0, 0, 9]) for _ in prompts],
                after_step=cancel_once,
                may_fail=may_fail,
                eos=eos,
                cache_salt=salt,
                message_ends=frozenset([MESSAGE_END]),
            )
        self._has_failed = fault is not None and fault.called
        if not may_fail:
            assert sum(not output.finish for output in outputs) <= len(cancelled)
        texts = [prompt + output.tokens for prompt, output in zip(prompts, expected, strict=True)]
        for index, output in enumerate(outputs):
            prompt = prompts[index]
            others = self._texts[salt] + texts[:index] + texts[index + 1 :]
            assert prompt[: output.cached] in [text[: output.cached] for text in others]
            self._compare(output, expected[index])
            self._chats[chats[index]] = prompt, output.tokens
            self._num_partial_hits += output.cached % BLOCK_TOKENS > 0
        self._texts[salt] += [*texts, *(prompts[i] + out.tokens for i, out in enumerate(outputs))]

    def _compare(self, output: Answer, expected: Answer) -> None:
        for index, token in enumerate(output.tokens):
            logprobs = dict(expected.top[index])
            for candidate, logprob in output.top[index][:3]:
                assert logprob == pytest.approx(logprobs.get(candidate), abs=self._tolerance)
            if token != expected.tokens[index]:
                return  # Two tokens were within the tolerance of each other.
