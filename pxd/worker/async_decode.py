"""Starts a request's next decode before its last token is read, as `mlx_lm.generate_step` does.

Otherwise a GPU idles while the host builds the next graph, even if the step was sent ahead
(`pxd.scheduler.run_ahead`). This needs the whole model in one stage. The scheduler is not involved:
the stage predicts that the next step is the same batch, one token further, and runs its forward
pass early. Sampling waits for the real step, so penalties and grammars work as usual. If anything
else comes first, the pass is undone. So the output is the same as with synchronous decoding.

At most one pass runs early, and it stays within the requests' blocks. Only the real step commits
its KV and advances the requests. `tests/worker/test_async_decode.py` compares the output
with synchronous decoding, and counts the waits for the device.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol, runtime_checkable

import numpy as np
from msgspec.structs import replace

from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import Buffer, Row, Step
from pxd.worker.batch_images import BatchImages
from pxd.worker.checks.cached_results import check_once
from pxd.worker.checks.fast_paths import is_fast_path_allowed, record_fast_path, try_fast_path
from pxd.worker.checks.validate import TOLERANCE, Validator
from pxd.worker.request_state import RequestState
from pxd.worker.runner import ForwardBatch, ForwardOutput, ModelRunner
from pxd.worker.sampling.array_ops import Array
from pxd.worker.sampling.sampler import PendingSamples, Sampler

FAST_PATH: Final = "async-decode"
FORCE_ENV_VAR = "PXD_ASYNC_DECODE"
"""If this environment variable is "on", a CPU decodes asynchronously too. It is for tests."""

BREAK_EVEN_HITS = 8
"""One wrong prediction costs about as much time as this many correct ones save."""
MAX_PAUSE_STEPS = 64
"""The longest pause, in steps. The pause doubles with each early miss."""

Undo = Callable[[], None]


@runtime_checkable
class AsyncRunner(ModelRunner, Protocol):
    """A `ModelRunner` that can decode tokens which the device has yet to compute."""

    def forward_async(
        self, batch: ForwardBatch, tokens: Array, first: Sequence[Array]
    ) -> tuple[ForwardOutput, Undo]:
        """Start a forward pass of one token in each row, without waiting for the device.

        `tokens` is int32 ``(rows,)`` on the device. Reading it, or the arrays in `first`, must not
        wait for this pass.

        Returns the output, and a function that undoes the pass if nothing else has changed these
        requests' caches. While that function lives, it may hold a copy of their state.
        """


@dataclass(frozen=True)
class _Prediction:
    step: Step
    tokens: Array
    output: ForwardOutput
    undo: Undo


def _is_decode(row: Row) -> bool:
    """Whether a row feeds one token, and samples the next."""
    return row.num_tokens == row.num_samples == 1


class _Backoff:
    """Pauses prediction, for exponentially more steps, while predictions keep failing."""

    def __init__(self) -> None:
        self.steps_left = 0
        self._last_pause = 0
        self._num_hits = 0  # correct predictions since the last wrong one

    def record_hit(self) -> None:
        self._num_hits += 1

    def record_miss(self) -> None:
        if self._num_hits < BREAK_EVEN_HITS:
            self.steps_left = min(2 * self._last_pause + 1, MAX_PAUSE_STEPS)
        else:
            self.steps_left = 0
        self._last_pause = self.steps_left
        self._num_hits = 0


class AsyncDecoder:
    """Runs the forward pass of the predicted next step.

    For each step, the engine calls `cancel_if_mispredicted`, `take_output` and `launch_next_step`.
    It calls `cancel` before it changes the KV cache in any other way. `requests` is the engine's
    live table of requests.
    """

    def __init__(
        self, runner: AsyncRunner, sampler: Sampler, requests: Mapping[int, RequestState]
    ) -> None:
        self._runner = runner
        self._sampler = sampler
        self._requests = requests
        self._prediction: _Prediction | None = None
        self._backoff = _Backoff()

    def cancel_if_mispredicted(self, step: Step, body: Buffer) -> None:
        """Undo the early pass unless it is exactly that of `step`.

        Any step but a plain decode also pauses prediction for at least one step.
        """
        if not all(map(_is_decode, step.rows)) or step.new_requests:
            # A prompt's first token should not wait until the pass after it is queued.
            self._backoff.steps_left = max(self._backoff.steps_left, 1)
        if (prediction := self._prediction) is None:
            return
        [tokens] = self._runner.ops.to_numpy(prediction.tokens)
        # Ignore the fields that do not affect the forward pass.
        predicted = replace(
            prediction.step,
            step=step.step,
            previous_step=step.previous_step,
            num_acked_steps=step.num_acked_steps,
            cache_limits=step.cache_limits,
            token_ids=step.token_ids,
            is_ahead=step.is_ahead,
            num_mtp_tokens=step.num_mtp_tokens,
            keeps_drafts=step.keeps_drafts,
        )
        if step != predicted or bytes(body) != tokens.astype("<i4").tobytes():
            self.cancel()

    def take_output(self) -> ForwardOutput | None:
        """Return the output of the step's forward pass, if that was started early."""
        prediction = self._prediction
        if prediction is None:
            return None
        self._prediction = None
        self._backoff.record_hit()
        return prediction.output

    def cancel(self) -> None:
        """Undo the early pass, if there is one."""
        prediction = self._prediction
        self._prediction = None
        if prediction is not None:
            prediction.undo()
            self._backoff.record_miss()

    def launch_next_step(self, step: Step, samples: PendingSamples) -> None:
        """Start the pass that is likely to follow `step`, with the tokens that it samples."""
        # Rows that are not sampled, and upcoming draft tokens, make the next step unpredictable.
        if samples.precomputed or step.num_mtp_tokens or not self._can_predict_next_step(step.rows):
            return
        if self._backoff.steps_left:
            self._backoff.steps_left -= 1
            return
        rows = tuple(replace(row, position=row.position + 1) for row in step.rows)
        tables = [self._runner.kv_cache.block_table(row.request_id) for row in rows]
        tokens = self._sampler.device_tokens(samples).reshape(-1)
        images = BatchImages.from_rows(
            rows, [self._requests[row.request_id].images for row in rows]
        )
        output, undo = self._runner.forward_async(
            ForwardBatch.build(
                rows, tables, images=images, for_mtp=step.num_mtp_tokens is not None
            ),
            tokens,
            samples.arrays,
        )
        following = Step(
            pipeline=step.pipeline, session=step.session, step=0, rows=rows, tensor=step.tensor
        )
        self._prediction = _Prediction(following, tokens, output, undo)

    def _can_predict_next_step(self, rows: Sequence[Row]) -> bool:
        """Whether all requests decode, and can go on within the memory that they were given."""
        max_requests = self._runner.kv_cache.spec.capabilities.max_requests  # 0 sets no limit.
        if len(rows) != len(self._requests):
            return False  # A request that sat out this step may join the next.
        if 0 < max_requests < 2 * len(rows):
            return False  # Undoing needs a second copy of each request's state.
        for row in rows:
            needs_block = (row.position + 1) % BLOCK_TOKENS == 0  # Only the scheduler allocates.
            next_length = row.position + 2  # after this row's token and the predicted one
            if (
                not _is_decode(row)
                or needs_block
                or next_length > self._runner.config.max_model_len
            ):
                return False
        return True


def open_async_decoder(
    runner: ModelRunner, sampler: Sampler, requests: Mapping[int, RequestState]
) -> AsyncDecoder | None:
    """Return an `AsyncDecoder` if it pays for this stage and passes validation, else None."""
    is_forced = os.environ.get(FORCE_ENV_VAR) == "on"
    is_single_stage = runner.config.first and runner.config.last
    if not is_single_stage or not isinstance(runner, AsyncRunner):
        return None
    if runner.ops.on_cpu and not is_forced:
        return None

    if is_fast_path_allowed(FAST_PATH) and not runner.kv_cache.spec.capabilities.can_rollback:
        record_fast_path(FAST_PATH, "its caches cannot be rolled back")
        return None

    def validate() -> None:
        # Test one request, and a batch of two if that fits. A `max_requests` of 0 sets no limit.
        max_batch_size = min(2, runner.kv_cache.spec.capabilities.max_requests or 2)
        for size in range(1, max_batch_size + 1):
            with runner.kv_cache.scratch():
                forward = partial(_forward_after_misprediction, runner)
                check = Validator(runner, TOLERANCE).check_decoding
                check_once(f"{FAST_PATH} of {size}", partial(check, FAST_PATH, forward, size))

    if not try_fast_path(FAST_PATH, validate):
        return None
    if runner.kv_cache.spec.capabilities.max_requests == 1:
        # Keep the decoder anyway: it checks for room at each step, and the cache may grow.
        record_fast_path(FAST_PATH, "at load, there was no room for a second copy of the state")
    return AsyncDecoder(runner, sampler, requests)


def _forward_after_misprediction(runner: AsyncRunner, batch: ForwardBatch) -> ForwardOutput:
    """Decode a batch early, after an early pass with other tokens has been undone."""
    if not batch.positions.all():
        return runner.forward(batch)  # A token at position 0 is never decoded early.
    tokens = np.frombuffer(batch.body, "<i4")
    # Flipping the lowest bit makes every token a wrong one.
    _, undo = runner.forward_async(batch, runner.ops.asarray(tokens ^ 1), ())
    undo()
    return runner.forward_async(batch, runner.ops.asarray(tokens), ())[0]
