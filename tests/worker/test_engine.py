"""The engine and a paged KV cache, with a runner whose model can be computed in one's head.

A position's hidden state is the sum of all tokens up to it, as far as they are found in the blocks
of its request; the token that follows is that sum, modulo the vocabulary.
"""

import queue
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from pxd.executors.protocol import ExecutorError, LoadSpec, StepRejected
from pxd.executors.step_errors import NotFinite
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import (
    BlockCopy,
    Buffer,
    CopyDone,
    DType,
    ImageSpan,
    NewBlocks,
    NewRequest,
    OffloadedBlocks,
    Row,
    Step,
    Tensor,
)
from pxd.worker.engine import Engine
from pxd.worker.kv_cache.paged import PagedKVCache
from pxd.worker.runner import BlockFormat, ForwardBatch, ForwardOutput, RunnerConfig
from pxd.worker.sampling.numpy_ops import NumpyOps
from pxd.worker.step_checks import check_finite
from tests.backends.scheduled import ScheduledPipeline
from tests.scheduler.pipeline import request as new_request

VOCABULARY, CONTEXT, BLOCKS = 50, 3 * BLOCK_TOKENS, 6
GREEDY = SamplingParams(temperature=0)
TIMEOUT_S = 60.0


class Slots(PagedKVCache):
    """Holds each position's token."""

    def __init__(self) -> None:
        super().__init__(BLOCKS)
        self.slots = np.full((BLOCKS + 1, BLOCK_TOKENS), np.nan, np.float32)

    def copy_blocks(self, pairs: Sequence[tuple[int, int]]) -> None:
        sources, targets = zip(*pairs, strict=True)
        self.slots[list(targets)] = self.slots[list(sources)]


class OffloadableSlots(Slots):
    """Its blocks can be offloaded."""

    block_bytes = 4 * BLOCK_TOKENS

    def block_format(self) -> BlockFormat:
        return BlockFormat(self.block_bytes, "")

    def read_blocks(self, blocks: Sequence[int]) -> list[bytes]:
        return [self.slots[block].tobytes() for block in blocks]

    def write_blocks(self, blocks: Sequence[int], data: Sequence[Buffer]) -> None:
        for block, body in zip(blocks, data, strict=True):
            self.slots[block] = np.frombuffer(body, np.float32)


class AddingRunner:
    ops = NumpyOps()

    def __init__(self, last: bool, kv_cache: Slots) -> None:
        self.config = RunnerConfig(True, last, VOCABULARY, 4, max_model_len=CONTEXT)
        self.kv_cache, self.slots = kv_cache, kv_cache.slots
        self.error: Exception | None = None

    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        if self.error is not None:
            raise self.error
        self.slots.reshape(-1)[batch.slot_mapping] = np.frombuffer(batch.body, "<i4")
        sums = np.array(
            [
                self.slots[batch.block_tables[row]].reshape(-1)[: position + 1].sum()
                for row, position in zip(batch.row_indices, batch.positions, strict=True)
            ]
        )
        if not self.config.last:
            return ForwardOutput(sums[:, None])
        logits = np.zeros((len(batch.logits_indices), VOCABULARY), np.float32)
        for row, value in enumerate(sums[batch.logits_indices]):
            if np.isfinite(value):
                logits[row, int(value) % VOCABULARY] = 1
            else:
                logits[row] = np.nan
        return ForwardOutput(logits)

    def to_wire(self, hidden_states: np.ndarray) -> tuple[Tensor, bytes]:
        return Tensor("f32", hidden_states.shape), hidden_states.tobytes()


class Driven:
    """An engine with its stage, and steps for it. No copy follows a report before `may_go_on`."""

    def __init__(
        self, last: bool = True, make: type[Slots] = Slots, offload: Path | None = None
    ) -> None:
        self.runner = AddingRunner(last, make())
        self.copied: queue.SimpleQueue[CopyDone | OffloadedBlocks] = queue.SimpleQueue()
        self.may_go_on = threading.Event()
        self.may_go_on.set()
        self.engine = Engine(lambda *_: self.runner, self.report)
        offloading: Any = {"offload_bytes": 1 << 20, "offload_directory": str(offload)}
        spec = LoadSpec(path="", start=0, end=1, **(offloading if offload else {}))
        self.info = self.engine.load(spec, lambda _: None)

    def report(self, word: CopyDone | OffloadedBlocks) -> None:
        self.copied.put(word)
        assert self.may_go_on.wait(TIMEOUT_S)

    def reported(self) -> tuple[int, tuple[int, ...]]:
        """The event that is done next, and the slots that failed."""
        word = self.copied.get(timeout=TIMEOUT_S)
        if isinstance(word, OffloadedBlocks):
            word = self.copied.get(timeout=TIMEOUT_S)
        assert isinstance(word, CopyDone)
        return word.event, word.failed

    def step(self, rows: Sequence[tuple[int, int, Sequence[int], int]], **more: Any) -> Any:
        """Run rows of (request, position, tokens, num_samples)."""
        tokens = [token for row in rows for token in row[2]]
        step = Step(
            pipeline="p",
            session=more.pop("session", 0),
            step=0,
            rows=tuple(Row(r, p, len(some), num_samples) for r, p, some, num_samples in rows),
            tensor=Tensor("i32", (len(tokens),)),
            **more,
        )
        return self.engine.step(step, np.array(tokens, "<i4").tobytes())

    def refused(self, *args: Any, **more: Any) -> StepRejected:
        with pytest.raises(StepRejected) as caught:
            self.step(*args, **more)
        return caught.value


def opened(request: int, *blocks: int, **more: Any) -> dict[str, Any]:
    return {
        "new_requests": (NewRequest(request, GREEDY, **more),),
        "new_blocks": (NewBlocks(request, blocks),),
    }


def test_sampled_tokens_use_all_earlier_positions_except_rejected_drafts() -> None:
    driven = Driven()
    assert (driven.info.capabilities.kv_tokens, driven.info.capabilities.can_rollback) == (
        BLOCKS * BLOCK_TOKENS,
        True,
    )
    assert driven.step([(1, 0, [1] * 70, 0)], **opened(1, 4, 0)) == ()
    assert driven.step([(1, 70, [3, 5], 2)]) == (23, 28)
    # The second was a draft token, and rejected.
    assert driven.step([(1, 71, [7], 1)]) == (30,)
    assert driven.refused([(1, 71, [7], 1)]).code == "bad-step"


KEY = bytes(32)


@pytest.mark.parametrize(
    ("images", "reason"),
    [
        ((ImageSpan(1, 2, KEY), ImageSpan(2, 2, KEY)), "overlap"),
        ((ImageSpan(3, 2, KEY), ImageSpan(0, 2, KEY)), "out of order"),
        ((ImageSpan(4, 2, KEY, bidirectional=True),), "ends inside"),
        ((ImageSpan(1, 3, KEY),), "no encoding"),
        ((ImageSpan(4, 2, b"x" * 32),), "no encoding"),
    ],
)
def test_step_with_invalid_or_unencoded_image_spans_is_rejected(
    images: tuple[ImageSpan, ...], reason: str
) -> None:
    driven, rows = Driven(), [(1, 0, [1] * 5, 0)]
    assert "cannot take" in driven.refused(rows, **opened(1, 0, images=images)).reason
    driven.runner.config = driven.runner.config._replace(takes_images=True)
    driven.engine.encoded_images[KEY] = np.zeros((1, 2, 1), np.float32)
    rejected = driven.refused(rows, **opened(1, 0, images=images))
    assert (rejected.code, rejected.request_ids) == ("bad-step", (1,))
    assert reason in rejected.reason
    later = ImageSpan(5, 2, b"x" * 32)
    assert driven.step(rows, **opened(1, 0, images=(ImageSpan(3, 2, KEY), later))) == ()


def test_prefix_hit_blocks_are_reused_in_place_or_copied() -> None:
    driven = Driven()
    driven.step([(1, 0, [1] * 70, 1)], **opened(1, 4, 0))
    begins = {"num_cached_tokens": BLOCK_TOKENS, "hits": (4,)}
    assert driven.step([(2, 64, [2], 1)], **opened(2, 3, 5, **begins)) == (66 % VOCABULARY,)
    stays = opened(3, 4, 2, **begins)
    assert driven.step([(3, 64, [4], 1)], releases=(1,), **stays) == (68 % VOCABULARY,)
    memory = driven.engine.memory()
    assert (memory.requests, memory.held, memory.kept) == (2, 4, 1)
    assert driven.refused(
        [(5, 64, [1], 1)], **opened(5, 0, 1, num_cached_tokens=64, hits=(0,))
    ).request_ids == (5,)


def test_two_requests_hold_the_blocks_of_a_long_prefix_once() -> None:
    driven, prefix = Driven(), [1] * (2 * BLOCK_TOKENS)
    pipeline = ScheduledPipeline([driven.engine], [driven.info])
    pipeline.start()
    for number, last in ((1, 3), (2, 4)):
        pipeline.head.add(new_request(number, [*prefix, last], 4))
        pipeline.turn(), pipeline.turn()
    assert (driven.engine.memory().requests, driven.engine.memory().held) == (2, 2 + 1 + 1)
    # When the one who computed the prefix has ended, the other goes on with it.
    pipeline.head.drop(1)
    pipeline.settle()
    assert pipeline.head.answers[2].tokens == [132 % 50, 164 % 50, 178 % 50, 206 % 50]


def test_row_beyond_the_context_length_is_rejected() -> None:
    driven = Driven()
    driven.step([(1, 0, [1] * CONTEXT, 0)], **opened(1, 0, 1, 2, 3))
    error = driven.refused([(1, CONTEXT, [1], 1)])
    assert (error.code, error.request_ids) == ("bad-step", (1,))
    assert f"context of {CONTEXT}" in error.reason


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (MemoryError(), "out-of-memory"),
        (RuntimeError("CUDA out of memory. Tried to allocate 2.00 GiB"), "out-of-memory"),
        (RuntimeError("shapes do not match"), "executor-failed"),
    ],
)
def test_failed_step_drops_only_its_own_requests_and_their_blocks(
    error: Exception, code: str
) -> None:
    driven = Driven()
    driven.step([(1, 0, [1] * 64, 0)], **opened(1, 0, 1))
    driven.step([(2, 0, [1], 0)], **opened(2, 2))
    driven.runner.error = error
    caught = driven.refused([(1, 64, [1], 1)])
    assert (caught.code, caught.request_ids) == (code, (1,))
    driven.runner.error = None
    assert driven.engine.memory().requests == 1
    # Nobody may begin with what was in its blocks.
    again = opened(3, 4, 5, num_cached_tokens=64, hits=(0,))
    assert driven.refused([(3, 64, [1], 1)], **again).code == "bad-step"
    assert driven.step([(2, 1, [4], 1)]) == (5,)


@pytest.mark.parametrize("last", [True, False])
def test_non_finite_output_error_names_the_affected_request(last: bool) -> None:
    driven = Driven(last)
    driven.step([(1, 0, [1], 0)], **opened(1, 0))
    driven.step([(2, 0, [1], 0)], **opened(2, 2))
    driven.runner.slots[2, 0] = np.inf
    caught = driven.refused([(1, 1, [1], 1), (2, 1, [1], 1)])
    assert caught.code == "not-finite"
    assert "requests (2,) are not finite" in caught.reason


def test_new_session_drops_all_requests_and_kv_blocks() -> None:
    driven = Driven()
    driven.step([(1, 0, [1] * 64, 0)], **opened(1, 0))
    assert driven.refused([(1, 64, [1], 1)], session=1).code == "unknown-request"
    memory = driven.engine.memory()
    assert (memory.requests, memory.held, memory.kept) == (0, 0, 0)


def test_a_session_whose_kv_is_gone_is_refused() -> None:
    driven = Driven()
    driven.step([(1, 0, [1] * 64, 0)], **opened(1, 0))
    driven.step([], session=1)
    cached = opened(2, 0, 1, num_cached_tokens=64, hits=(0,))
    assert driven.refused([(2, 64, [1], 1)], previous_step=0, **cached).code == "session-closed"


def test_second_load_on_the_same_engine_is_refused() -> None:
    driven = Driven()
    with pytest.raises(ExecutorError, match="already holds a stage"):
        driven.engine.load(LoadSpec(path="", start=0, end=1), lambda _: None)


def test_a_block_goes_to_disk_and_comes_back(tmp_path: Path) -> None:
    driven = Driven(make=OffloadableSlots, offload=tmp_path)
    driven.step([(1, 0, [1] * 70, 0)], **opened(1, 4, 0))
    # The second block is not full.
    driven.step([], store=BlockCopy(7, (4, 0), (2, 3), (bytes(32),) * 2))
    assert driven.reported() == (7, (3,))
    driven.runner.slots[:] = np.nan
    driven.step([], releases=(1,), load=BlockCopy(8, (5,), (2,), (bytes(32),)), **opened(2, 5, 3))
    assert driven.reported() == (8, ())
    assert driven.step([(2, 64, [3], 1)]) == (67 % VOCABULARY,)
    # Others may begin with it, too.
    begun = opened(3, 1, 2, num_cached_tokens=BLOCK_TOKENS, hits=(5,))
    assert driven.step([(3, 64, [4], 1)], **begun) == (68 % VOCABULARY,)


def test_duplicate_offload_load_writes_its_block_once(tmp_path: Path) -> None:
    written: list[int] = []

    class RecordingSlots(OffloadableSlots):
        def write_blocks(self, blocks: Sequence[int], data: Sequence[Buffer]) -> None:
            written.extend(blocks)
            super().write_blocks(blocks, data)

    driven = Driven(make=RecordingSlots, offload=tmp_path)
    driven.step([(1, 0, [1] * 64, 0)], **opened(1, 4))
    driven.may_go_on.clear()
    driven.step([], store=BlockCopy(0, (4,), (0,), (bytes(32),)))
    driven.step([], load=BlockCopy(1, (5,), (0,), (bytes(32),)), **opened(2, 5, 3))
    driven.step([], load=BlockCopy(2, (5,), (0,), (bytes(32),)))
    driven.may_go_on.set()
    assert [driven.reported() for _ in range(3)] == [(0, ()), (1, ()), (2, ())]
    assert driven.step([(2, 64, [3], 1)]) == (67 % VOCABULARY,)
    assert written.count(5) == 1


def test_a_cache_without_a_block_format_is_not_offloaded(tmp_path: Path) -> None:
    driven = Driven(offload=tmp_path)
    assert driven.info.capabilities.offload_slots == 0
    error = driven.refused([], store=BlockCopy(0, (0,), (0,)))
    assert "no KV offloading" in error.reason


@pytest.mark.parametrize("dtype", ["bf16", "f16", "f32"])
@pytest.mark.parametrize("bad", [np.nan, -np.nan, np.inf, -np.inf])
def test_check_finite_detects_nan_and_inf_in_each_dtype(dtype: DType, bad: float) -> None:
    largest = {"bf16": 3.38e38, "f16": 65504, "f32": np.finfo(np.float32).max}[dtype]
    values = np.array([[largest, -largest], [0, -0.0], [-1, bad], [1, 2]], np.float32)

    def check(rows: list[Row]) -> None:
        some = values[: sum(row.num_tokens for row in rows)]
        typed = some.view("<u2")[:, 1::2] if dtype == "bf16" else some
        body = (some.astype("<f2") if dtype == "f16" else typed).tobytes()
        check_finite(rows, Tensor(dtype, some.shape), body)

    check([Row(7, 0, 2, 0)])
    with pytest.raises(NotFinite, match=r"requests \(8,\)"):
        check([Row(7, 0, 1, 0), Row(8, 0, 2, 0), Row(9, 0, 1, 0)])


def test_forward_batch_build_computes_positions_slots_and_block_tables() -> None:
    rows = [Row(5, BLOCK_TOKENS - 1, 3, 2), Row(6, 0, 1, 0), Row(6, 1, 1, 1)]
    batch = ForwardBatch.build(rows, [(7, 2), (4,), (4,)])
    assert batch.positions.tolist() == [63, 64, 65, 0, 1]
    assert batch.slot_mapping.tolist() == [7 * 64 + 63, 2 * 64, 2 * 64 + 1, 4 * 64, 4 * 64 + 1]
    assert batch.block_tables.tolist() == [[7, 2], [4, 0], [4, 0]]
    assert (batch.query_start_loc.tolist(), batch.seq_lens.tolist()) == ([0, 3, 4, 5], [66, 1, 2])
    assert batch.logits_indices.tolist() == [1, 2, 4]


def test_a_block_that_is_rolled_back_is_no_prefix_hit() -> None:
    driven = Driven()
    driven.step([(1, 0, [1] * BLOCK_TOKENS * 2, 9)], **opened(1, 4, 0))
    driven.step([(1, BLOCK_TOKENS * 2 - 8, [1], 0)])
    stale = opened(2, 1, 2, 3, num_cached_tokens=2 * BLOCK_TOKENS, hits=(4, 0))
    assert "block 0 does not hold" in driven.refused([(2, 128, [1], 1)], **stale).reason
