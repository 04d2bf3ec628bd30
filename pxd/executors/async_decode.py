"""Starts a request's next decode before its last token is read, as `mlx_lm.generate_step` does.

A GPU would else be idle while the token goes to the head, the next step comes back, and the host
builds its graph. This needs the whole model in one stage. The head knows nothing of it: the stage
predicts that the next step is the same batch, one token further, and runs its forward pass early.
Sampling waits for the real step, so penalties and grammars work as usual. If anything else comes
first, the pass is undone. So every token comes from the same computation as without it.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol, runtime_checkable

import numpy as np
from msgspec.structs import replace

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.array_ops import Array
from pxd.executors.batch_images import BatchImages
from pxd.executors.fast_paths import is_allowed, record_fast_path, try_fast_path
from pxd.executors.findings import check_once
from pxd.executors.request_state import RequestState
from pxd.executors.runner import ForwardBatch, ForwardOutput, ModelRunner
from pxd.executors.sampler import PendingSamples, Sampler
from pxd.executors.validate import TOLERANCE, Validator
from pxd.wire import Buffer, Row, Step

FAST_PATH: Final = "async-decode"
SWITCH = "PXD_ASYNC_DECODE"
"""An environment variable: "on" uses it on a CPU, too, for tests."""

MIN_HITS, MAX_PAUSE = 8, 64
"""An undone pass costs about what so many used ones save. After fewer, it pauses for a number of
steps that doubles."""

Undo = Callable[[], None]


@runtime_checkable
class AsyncRunner(ModelRunner, Protocol):
    """A `ModelRunner` that can decode tokens which the device has yet to compute."""

    def forward_async(
        self, batch: ForwardBatch, tokens: Array, first: Sequence[Array]
    ) -> tuple[ForwardOutput, Undo]:
        """Like `forward` for one token in each row, int32 ``(rows,)`` on the device, without a
        wait. Reading `tokens` or the arrays `first` must not wait for this pass.

        The second result takes the pass back, if nothing else has changed these requests' caches.
        Until it is dropped, it may take as much memory as their state.
        """


@dataclass(frozen=True)
class _Prediction:
    step: Step
    tokens: Array
    output: ForwardOutput
    undo: Undo


class AsyncDecoder:
    """For each step, the engine calls `expect`, `take` and `start`. It calls `cancel` before it
    changes the KV cache in any other way. `requests` is its own table."""

    def __init__(
        self, runner: AsyncRunner, sampler: Sampler, requests: Mapping[int, RequestState]
    ) -> None:
        self._runner, self._sampler, self._requests = runner, sampler, requests
        self._prediction: _Prediction | None = None
        self._hits = self._pause = self._last_pause = 0

    def expect(self, step: Step, body: Buffer) -> None:
        """Undo the early pass unless it is exactly that of `step`."""
        if not all(row.count == row.num_samples == 1 for row in step.rows) or step.new_requests:
            # A prompt's first token should not wait until the pass after it is queued.
            self._pause = max(self._pause, 1)
        if (prediction := self._prediction) is None:
            return
        [tokens] = self._runner.ops.to_numpy(prediction.tokens)
        predicted = replace(
            prediction.step,
            step=step.step,
            cache_limits=step.cache_limits,
            token_ids=step.token_ids,
            mtp_tokens=step.mtp_tokens,
        )
        if step != predicted or bytes(body) != tokens.astype("<i4").tobytes():
            self.cancel()

    def take(self) -> ForwardOutput | None:
        """The output of the step's forward pass, if that has been started."""
        prediction, self._prediction = self._prediction, None
        self._hits += prediction is not None
        return None if prediction is None else prediction.output

    def cancel(self) -> None:
        prediction, self._prediction = self._prediction, None
        if prediction is not None:
            prediction.undo()
            longer = min(2 * self._last_pause + 1, MAX_PAUSE)
            self._pause = self._last_pause = longer if self._hits < MIN_HITS else 0
            self._hits = 0

    def start(self, step: Step, samples: PendingSamples) -> None:
        """Start the pass that is likely to follow `step`, with the tokens that it samples."""
        if samples.known or step.mtp_tokens or not self._will_repeat(step.rows):
            return
        if self._pause:
            self._pause -= 1
            return
        rows = tuple(replace(row, position=row.position + 1) for row in step.rows)
        tables = [self._runner.kv_cache.block_table(row.request) for row in rows]
        tokens = self._sampler.device_tokens(samples).reshape(-1)
        images = BatchImages.of(rows, [self._requests[row.request].images for row in rows])
        output, undo = self._runner.forward_async(
            ForwardBatch.build(rows, tables, images=images, for_mtp=step.mtp_tokens is not None),
            tokens,
            samples.arrays,
        )
        following = Step(
            pipeline=step.pipeline, session=step.session, step=0, rows=rows, tensor=step.tensor
        )
        self._prediction = _Prediction(following, tokens, output, undo)

    def _will_repeat(self, rows: Sequence[Row]) -> bool:
        """Whether all requests decode, and can go on within the memory that they were given."""
        max_requests = self._runner.kv_cache.spec.capabilities.max_requests
        return (
            len(rows) == len(self._requests)
            and not 0 < max_requests < 2 * len(rows)  # for undoing
            and all(
                row.count == row.num_samples == 1
                and (row.position + 1) % BLOCK_TOKENS  # else the head must allocate a block first
                and row.position + 2 <= self._runner.config.max_model_len
                for row in rows
            )
        )


def open_async_decoder(
    runner: ModelRunner, sampler: Sampler, requests: Mapping[int, RequestState]
) -> AsyncDecoder | None:
    """A decoder if it pays for this stage and passes validation."""
    is_forced = os.environ.get(SWITCH) == "on"
    is_whole = runner.config.first and runner.config.last
    if not (is_whole and isinstance(runner, AsyncRunner)) or (runner.ops.on_cpu and not is_forced):
        return None

    if is_allowed(FAST_PATH) and not runner.kv_cache.spec.capabilities.can_rollback:
        record_fast_path(FAST_PATH, "its caches cannot be rolled back")
        return None

    def validate() -> None:
        for size in range(1, min(2, runner.kv_cache.spec.capabilities.max_requests or 2) + 1):
            with runner.kv_cache.scratch():
                forward = partial(_forward_after_a_miss, runner)
                check = Validator(runner, TOLERANCE).check_decoding
                check_once(f"{FAST_PATH} of {size}", partial(check, FAST_PATH, forward, size))

    if not try_fast_path(FAST_PATH, validate):
        return None
    if runner.kv_cache.spec.capabilities.max_requests == 1:
        record_fast_path(FAST_PATH, "at load, there was no room for a second copy of the state")
    return AsyncDecoder(runner, sampler, requests)


def _forward_after_a_miss(runner: AsyncRunner, batch: ForwardBatch) -> ForwardOutput:
    """Decode a batch early, after an early pass with other tokens has been undone."""
    if not batch.positions.all():
        return runner.forward(batch)
    tokens = np.frombuffer(batch.body, "<i4")
    _, undo = runner.forward_async(batch, runner.ops.asarray(tokens ^ 1), ())
    undo()
    return runner.forward_async(batch, runner.ops.asarray(tokens), ())[0]
