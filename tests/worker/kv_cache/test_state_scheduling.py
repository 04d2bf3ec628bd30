"""Where the head saves state, and that it always restores the right one. The engine is real, and
its model is arithmetic: each token depends on all KV and on the state."""

import random
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from pxd.executors.protocol import LoadSpec
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import Buffer, Step
from pxd.worker.engine import Engine
from pxd.worker.kv_cache.paged import PagedKVCache
from pxd.worker.runner import BlockFormat, ForwardBatch, ForwardOutput, RunnerConfig
from pxd.worker.sampling.numpy_ops import NumpyOps
from tests.backends.histories import History
from tests.backends.scheduled import Proposer, ScheduledPipeline
from tests.support.markers import extended_except

VOCABULARY, EOS, STATE_BLOCKS, BLOCK_BYTES = 128, 0, 3, 8 * BLOCK_TOKENS


def advance(state: int, token: int) -> int:
    return (state * 31 + token + 1) % 99_991


def predict(state: int, total: int) -> int:
    return 2 + (state + total) % (VOCABULARY - 2)


def answer(prompt: Sequence[int], count: int) -> list[int]:
    tokens, state = list(prompt), 0
    for position in range(len(prompt) + count - 1):
        state = advance(state, tokens[position])
        if position == len(tokens) - 1:
            tokens.append(predict(state, sum(tokens)))
    return tokens[len(prompt) :]


class Model(PagedKVCache):
    """A `ModelRunner` and its `StatefulKVCache` in one."""

    config = RunnerConfig(first=True, last=True, vocab_size=VOCABULARY, hidden_bytes=4)
    ops = NumpyOps()

    def __init__(self, blocks: int) -> None:
        super().__init__(blocks)
        sizes = {"state_bytes": STATE_BLOCKS * BLOCK_BYTES, "block_bytes": BLOCK_BYTES}
        self.spec, self.kv_cache = self.spec.resized(blocks, 17)._replace(**sizes), self
        self.pool = np.zeros((blocks + 1, BLOCK_TOKENS), np.int64)
        self.states: dict[int, int] = {}

    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        tokens, predicted = np.frombuffer(batch.body, "<i4"), []
        self.pool.flat[batch.slot_mapping] = tokens
        for token, row, position in zip(tokens, batch.row_indices, batch.positions, strict=True):
            request = batch.rows[row].request_id
            self.states[request] = advance(self.states[request], int(token))
            total = self.pool[batch.block_tables[row]].flat[: position + 1].sum()
            predicted.append(predict(self.states[request], total))
        return ForwardOutput(np.eye(VOCABULARY, dtype="f4")[predicted][batch.logits_indices])

    def open(self, step: Step) -> None:
        super().open(step)
        self.states |= {new.request_id: 0 for new in step.new_requests}

    def copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        self.pool[[target for _, target in pairs]] = self.pool[[source for source, _ in pairs]]

    def block_format(self) -> BlockFormat:
        return BlockFormat(BLOCK_BYTES, "sums")

    def read_blocks(self, blocks: Sequence[int]) -> list[Buffer]:
        return [self.pool[block].tobytes() for block in blocks]

    def write_blocks(self, blocks: Sequence[int], data: Sequence[Buffer]) -> None:
        self.pool[list(blocks)] = [np.frombuffer(block, np.int64) for block in data]

    def read_state(self, request: int) -> Buffer:
        state = np.full(STATE_BLOCKS * BLOCK_TOKENS, self.states[request]).tobytes()
        return state + super().read_state(request)

    def write_state(self, request: int, data: Buffer) -> None:
        super().write_state(request, data[self.spec.state_bytes :])
        (self.states[request],) = set(
            np.frombuffer(data, np.int64, STATE_BLOCKS * BLOCK_TOKENS).tolist()
        )

    def snapshot(self, request: int) -> int:
        return self.states[request]

    def restore(self, request: int, snapshot: int) -> None:
        self.states[request] = snapshot


def pipeline_of(directory: Path, blocks: int, slots: int = 0) -> ScheduledPipeline:
    pipeline = ScheduledPipeline([], [])
    model: Any = Model(blocks)
    engine = Engine(lambda *_: model, partial(pipeline.report, 0))
    offloading: Any = {"offload_bytes": slots << 12, "offload_directory": str(directory)}
    info = engine.load(LoadSpec(path=str(directory), start=0, end=1, **offloading), lambda _: None)
    pipeline.engines, pipeline.infos = [engine], [info]
    return pipeline


def message(seed: int, length: int) -> list[int]:
    return [*random.Random(seed).choices(range(2, VOCABULARY), k=length - 1), EOS]


def computed(pipeline: ScheduledPipeline, prompt: list[int], *, ends: bool = True) -> int:
    """Run a prompt; returns how many of its tokens were not cached."""
    (output,) = pipeline.run([prompt], 5, message_ends=frozenset([EOS] * ends))
    assert output.tokens == answer(prompt, 5)
    return len(prompt) - output.cached


SYSTEM, THINK = message(0, 1500), [5, 6, 7, 8]


def test_an_agents_turns_compute_only_what_is_new(tmp_path: Path) -> None:
    """The template drops the tokens that open the reasoning. Old checkpoints are evicted."""
    pipeline = pipeline_of(tmp_path, 72)
    pipeline.start()
    history = SYSTEM + message(1, 300)
    computed(pipeline, history + THINK)
    for turn in range(2, 12):
        new = message(turn, 50) + message(-turn, 23 * turn)
        history += new
        assert computed(pipeline, history + THINK) == len(new) + len(THINK)
    assert sum(len(step.saves) for step in pipeline.steps) == 3 + 2 * 10
    assert computed(pipeline, SYSTEM + message(99, 100)) <= 100 + BLOCK_TOKENS


def test_turns_hit_the_prefix_cache_until_the_context_is_full(tmp_path: Path) -> None:
    pipeline = pipeline_of(tmp_path, 32)
    pipeline.start(max_running=2)
    history = SYSTEM + message(1, 43)
    computed(pipeline, history)
    for turn in range(2, 7):
        history += message(turn, 100)
        assert computed(pipeline, history) <= 104 + BLOCK_TOKENS
    assert len(history) + 5 == pipeline.scheduler.kv_cache.capacity


def test_system_prompt_is_checkpointed_even_after_a_short_first_message(tmp_path: Path) -> None:
    pipeline = pipeline_of(tmp_path, 99)
    pipeline.start()
    system = message(1, 70) + SYSTEM
    computed(pipeline, system + message(2, 300) + message(3, 300))
    assert computed(pipeline, system + message(4, 100)) <= 100 + BLOCK_TOKENS


def test_replacing_the_last_message_keeps_the_history_cached(tmp_path: Path) -> None:
    pipeline = pipeline_of(tmp_path, 99)
    pipeline.start()
    history = SYSTEM + message(1, 400)
    computed(pipeline, history + message(2, 500) + THINK)
    assert computed(pipeline, history + message(3, 100) + THINK) <= 104 + BLOCK_TOKENS


def test_without_message_ends_state_is_saved_where_prompts_diverge(tmp_path: Path) -> None:
    pipeline = pipeline_of(tmp_path, 99)
    pipeline.start()
    prompts = (message(0, 2600) + message(seed, 200) for seed in (1, 2, 3))
    counts = [computed(pipeline, prompt, ends=False) for prompt in prompts]
    assert counts == [2800, 2800 - 2048, 2800 - 2560]


def test_requests_that_arrive_together_compute_their_system_prompt_once(tmp_path: Path) -> None:
    pipeline = pipeline_of(tmp_path, 120)
    pipeline.start(prefill_chunk=256, max_in_flight=3)
    prompts = [SYSTEM + message(seed, 200) for seed in (1, 2, 3)]
    outputs = pipeline.run(prompts, 2, message_ends=frozenset([EOS]))
    assert [output.cached for output in outputs] == [0, 1499, 1499]


def test_running_requests_take_no_blocks_for_their_state(tmp_path: Path) -> None:
    pipeline = pipeline_of(tmp_path, 40)
    pipeline.start(max_running=17)
    pipeline.run([[number % 100 + 2] for number in range(256)], 3)
    assert max(len(step.rows) for step in pipeline.steps) == 17
    assert computed(pipeline, message(0, 40 * BLOCK_TOKENS - 5))


@pytest.mark.parametrize("states", [1, 2])
def test_draft_snapshot_counts_against_max_running(tmp_path: Path, states: int) -> None:
    pipeline, prompt = pipeline_of(tmp_path, 40), message(0, 9)
    pipeline.start(
        lambda: Proposer(prompt + answer(prompt, 9)), max_running=states, max_in_flight=3
    )
    (engine,), held = pipeline.engines, []
    forward = engine.runner.forward

    def counted(batch: ForwardBatch) -> ForwardOutput:
        held.append((len(engine._requests), len(engine._draft_rollback.replays)))
        return forward(batch)

    engine.runner.forward = counted
    pipeline.run([prompt] * 3, 9, drafts=3)
    assert max(map(sum, held)) == states
    assert any(snapshots for _, snapshots in held) == (states > 1)


@pytest.mark.parametrize("seed", extended_except(range(30), 0, 1))
def test_random_history_gives_the_uncached_answers(tmp_path: Path, seed: int) -> None:
    plain = pipeline_of(tmp_path, 32)
    plain.start(prefix_cache=False)
    pipeline = pipeline_of(tmp_path, 32, slots=[200, 30, 0][seed % 3])
    history = History(pipeline, lambda prompt, count: plain.run([prompt], count)[0], seed)
    history.run(num_sessions=6)


@pytest.mark.parametrize("seed", extended_except(range(12), 0, 1, 2, 3))
def test_outputs_are_right_with_little_memory(tmp_path: Path, seed: int) -> None:
    dice = random.Random(seed)
    pipeline = pipeline_of(tmp_path, dice.randint(14, 40), slots=dice.choice([0, 12, 30, 200]))
    texts = [message(0, 300) + message(number, 300) for number in range(1, 4)]
    pipeline.start(
        lambda: Proposer(texts[0] * 2),
        max_in_flight=dice.randint(1, 3),
        prefill_chunk=dice.choice([50, 200, 2048]),
        shares_blocks=dice.random() < 0.5,
    )

    def resize_now_and_then() -> None:
        if dice.random() < 0.2:
            capabilities = pipeline.scheduler.config.capabilities
            pipeline.scheduler.resize(replace(capabilities, max_requests=dice.choice([2, 3, 8])))

    for _ in range(6):
        prompts = [dice.choice(texts)[: dice.randint(1, 600)] for _ in range(dice.randint(1, 4))]
        count = dice.choice([1, 70])
        outputs = pipeline.run(
            prompts, count, drafts=3, message_ends=frozenset([EOS]), after_step=resize_now_and_then
        )
        assert [output.tokens for output in outputs] == [answer(each, count) for each in prompts]
