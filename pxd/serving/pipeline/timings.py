"""Measures how fast this node's stages and pipelines are.

It reads no clock: callers pass the times, in seconds. A value of 0 means "not measured yet".

`StageTimings` measures one stage's compute time, for the planner. `PipelineTimings` measures whole
round trips at the head, to size steps and to show speeds.

A step has one `Row` per request: `count` tokens from `position` on, of which `num_samples` are
sampled. A decode row samples all its tokens, and has several only with draft tokens. *Depth* is the
context length at which a time was measured. *Work* is cost in units of a prompt's first token.
"""

import math
from collections import deque
from collections.abc import Sequence
from statistics import median, median_low
from typing import NamedTuple

import msgspec

from pxd.executors.client.watchdog import StepWatchdog
from pxd.scheduler.batch import total_work
from pxd.scheduler.chunk_size import ChunkSizer
from pxd.scheduler.requests import Generated
from pxd.scheduler.speculation_policy import SpeculationPolicy
from pxd.serving.pipeline.pipeline_speed import PipelineSpeed
from pxd.wire import Row

CHUNK_POSITIONS = 64
CHUNK_SHARE = 0.8
"""A step measures prefill speed if its longest chunk has at least `CHUNK_POSITIONS` positions and
this share of the step."""

SLOW = 3.0
RECOVERED = 1.5
"""A stage becomes slow when its steps take `SLOW` times longer than usual, and recovers below
`RECOVERED` times."""
JUDGED_AFTER_S = 20.0
JUDGED_STEPS = 16
"""How much work a stage does between two comparisons with its usual speed."""

PREFILL_POSITIONS = 32
"""At the head, a step counts as prefill if one of its rows has this many tokens."""
RATE_STEPS = 256
"""Throughput is measured over this many latest steps."""

STALLED_S = 3.0
MAX_STALLED_S = 30.0
STALLED_FACTOR = 5.0
"""A step is stalled if it takes `STALLED_FACTOR` times longer than earlier ones, within these
limits. Confirming that an executor is frozen takes half a minute or more; until then requests are
better off elsewhere."""


class RunningMedian:
    """The median of the latest `window` samples, so that an occasional pause does not count.

    It skips the first `warm_up` samples and then needs at least `needed` more.
    """

    __slots__ = ("_needed", "_samples", "_to_skip")

    def __init__(self, *, warm_up: int, needed: int, window: int) -> None:
        self._to_skip = warm_up
        self._needed = needed
        self._samples: deque[float] = deque(maxlen=window)

    def add(self, sample: float) -> None:
        if self._to_skip:
            self._to_skip -= 1
        else:
            self._samples.append(sample)

    @property
    def value(self) -> float:
        return median_low(self._samples) if len(self._samples) >= self._needed else 0.0


def _decode_median() -> RunningMedian:
    # More tokens than a typical output has, since decoding slows down as the context grows.
    return RunningMedian(warm_up=4, needed=16, window=128)


def _prefill_median() -> RunningMedian:
    return RunningMedian(warm_up=1, needed=2, window=16)


def _is_lone_decode(rows: Sequence[Row]) -> bool:
    """Whether a step only decodes the next token of one request."""
    return len(rows) == 1 and rows[0].count == 1 and rows[0].num_samples == 1


def _lone_draft_tokens(rows: Sequence[Row]) -> int:
    """How many draft tokens a step has besides the next token of its only request."""
    if len(rows) == 1 and rows[0].num_samples == rows[0].count:
        return rows[0].num_samples - 1
    return 0


class StageTimings:
    """Measures one stage, and notices when it becomes much slower than usual."""

    def __init__(self) -> None:
        self.slow = 0.0
        """How many times longer than usual steps take; 0 if they are about normal."""
        self._decode = _decode_median()
        self._prefill = _prefill_median()
        self.decode_depth = _decode_median()
        self.prefill_depth = _prefill_median()
        self.prefill_chunk = _prefill_median()
        # The keys are powers of two: a step's positions, and the positions that they attend to.
        self._usual_s_by_size: dict[tuple[int, int], RunningMedian] = {}
        # Since `slow` was last updated: each step's time relative to the usual, and the total time.
        self._ratios: list[float] = []
        self._worked_s = 0.0

    @property
    def decode_s(self) -> float:
        """Seconds for a decode step of one request."""
        return self._decode.value

    @property
    def prefill_s(self) -> float:
        """Seconds for each token of a long prompt."""
        return self._prefill.value

    def add(self, rows: Sequence[Row], seconds: float) -> None:
        """Note that a step took `seconds` from its arrival at the idle stage to its result."""
        num_tokens = sum(row.count for row in rows)
        if not num_tokens:
            return
        attended = sum(row.count * row.position for row in rows)
        size = num_tokens.bit_length(), attended.bit_length()
        similar = self._usual_s_by_size.setdefault(
            size, RunningMedian(warm_up=1, needed=8, window=64)
        )
        usual = similar.value
        ratio = seconds / usual if usual else 0.0
        if ratio:
            self._update_slowdown(ratio, seconds)
        if self.slow or ratio >= SLOW:
            # Keep the statistics of normal operation.
            return
        similar.add(seconds)
        longest = max(rows, key=lambda row: row.count)
        if _is_lone_decode(rows):
            self._decode.add(seconds)
            self.decode_depth.add(longest.position)
        elif longest.count >= CHUNK_POSITIONS and longest.count >= CHUNK_SHARE * num_tokens:
            self._prefill.add(seconds / num_tokens)
            self.prefill_depth.add(longest.position + longest.count / 2)
            self.prefill_chunk.add(num_tokens)

    def _update_slowdown(self, ratio: float, seconds: float) -> None:
        """Compare a step that took `ratio` times as long as steps of its size usually do."""
        self._ratios.append(ratio)
        self._worked_s += seconds
        if self._worked_s >= JUDGED_AFTER_S and len(self._ratios) >= JUDGED_STEPS:
            slowdown = median(self._ratios)
            threshold = RECOVERED if self.slow else SLOW
            self.slow = slowdown if slowdown >= threshold else 0.0
            self._ratios = []
            self._worked_s = 0.0


class HeadMetrics(msgspec.Struct, frozen=True):
    """The speed of a pipeline as measured by its head. See `StageReport` for the fields."""

    token_s: float = 0.0
    token_context: int = 0
    concurrent_requests: int = 0
    concurrent_token_s: float = 0.0
    ttft_s: float = 0.0
    ttft_tokens: int = 0
    tokens_per_s: float = 0.0
    tokens_per_step: float = 0.0


class _SentStep(NamedTuple):
    sent_at: float
    work: int
    """In the unit of `total_work`."""
    prefill_tokens: int
    """The step's tokens if it counts as prefill, and otherwise 0."""


class _LonePrompt(NamedTuple):
    request_id: int
    num_tokens: int
    submitted_at: float


class PipelineTimings:
    """Measures one session of a pipeline at its head, and tracks the steps in flight.

    Steps return in the order in which they were sent. A *lone* step or prompt has the pipeline to
    itself, so its duration includes no waiting.
    """

    def __init__(self, stages: int = 1) -> None:
        self._sent: dict[int, _SentStep] = {}
        """The steps in flight, by id."""
        self._returned_at = -math.inf
        self._watchdog = StepWatchdog(STALLED_S, MAX_STALLED_S, STALLED_FACTOR)
        self._lone_step: int | None = None
        self._lone_draft_tokens = 0
        self._lone_prompt: _LonePrompt | None = None
        self.token = _decode_median()
        """Seconds for a plain decode step of a single request."""
        self.speculation = SpeculationPolicy()
        self._speed = PipelineSpeed()
        # The steps in flight that only decode, each with the mean context of its requests.
        self._decoding: dict[int, int] = {}
        self._num_decoding = 0
        """How many requests ran when the last step returned; 0 unless all steps only decoded."""
        self._seconds_per_work = RunningMedian(warm_up=1, needed=3, window=5)
        self.chunk_sizer = ChunkSizer(stages)
        self._recent_steps: deque[tuple[float, int]] = deque(maxlen=RATE_STEPS)
        """The seconds and the output tokens of each of the latest steps."""
        self.encoding_until = -math.inf
        """When an image was last being encoded; infinity while one is. Steps beside the vision
        encoder are slower than usual, and are not measured."""

    @property
    def in_flight(self) -> int:
        """How many steps are in flight."""
        return len(self._sent)

    def submitted(self, request: int, prompt: int, now: float, *, alone: bool) -> None:
        """Note a new request with `prompt` tokens; `alone` if the head had no other."""
        self._lone_prompt = _LonePrompt(request, prompt, now) if alone else None

    def sent(self, step: int, rows: Sequence[Row], now: float, *, scores: bool = False) -> None:
        """Record that a step was sent. `scores` says that it computes prompt logprobs."""
        if rows and not scores and all(row.num_samples == row.count for row in rows):
            self._decoding[step] = sum(row.position for row in rows) // len(rows)
        self._lone_draft_tokens = 0 if scores else _lone_draft_tokens(rows)
        alone = not self._sent and (_is_lone_decode(rows) or self._lone_draft_tokens != 0)
        self._lone_step = step if alone else None
        prefill_tokens = 0
        if step not in self._decoding and any(row.count >= PREFILL_POSITIONS for row in rows):
            prefill_tokens = sum(row.count for row in rows)
        self._sent[step] = _SentStep(now, round(total_work(rows)), prefill_tokens)

    def failed(self, step: int) -> None:
        self._sent.pop(step, None)
        self._decoding.pop(step, None)

    def returned(
        self, step: int, results: Sequence[Generated], now: float, *, running: int = 1
    ) -> None:
        """Record that a step has returned. `running` is how many requests go on after it."""
        if step not in self._sent:
            return
        num_tokens = sum(len(result.tokens) for result in results)
        only_decodes = self._sent.keys() == self._decoding.keys()
        num_decoding = running if only_decodes else 0
        context = self._decoding.pop(step, 0)
        sent = self._sent.pop(step)
        if sent.sent_at < self.encoding_until:
            # The vision encoder has slowed this step down.
            self._returned_at = now
            self._num_decoding = 0
            self._lone_prompt = None
            return

        # The time between two returns measures decode speed only if the load stayed the same.
        if num_decoding and num_decoding == self._num_decoding:
            self._speed.decoded(running, num_tokens, now - self._returned_at, context)
        self._num_decoding = num_decoding

        # Steps overlap, so each counts only from the return of the one before.
        seconds = now - max(sent.sent_at, self._returned_at)
        was_idle = sent.sent_at >= self._returned_at
        self._returned_at = now
        self._watchdog.record(sent.work, seconds)
        if sent.work:
            self._recent_steps.append((seconds, num_tokens))
        if step == self._lone_step:
            self._record_lone_step(results, now - sent.sent_at)
        if sent.prefill_tokens:
            self._seconds_per_work.add(seconds / sent.work)
            self.chunk_sizer.record_step(sent.prefill_tokens, sent.work, seconds, was_idle=was_idle)
        if self._lone_prompt is not None:
            self._record_first_token(self._lone_prompt, results, now)

    def _record_lone_step(self, results: Sequence[Generated], seconds: float) -> None:
        """Time a lone decode step, from which the head learns whether speculation pays off."""
        for result in results:
            num_tokens = len(result.tokens)
            if result.finish == "stop":
                num_tokens += 1  # The EOS token was sampled too.
            drafts = result.drafts
            # How many draft tokens the model's MTP head proposed, and how long that took.
            mtp = (len(drafts.tokens), drafts.seconds) if drafts else (0, 0)
            self.speculation.step_done(
                result.request, self._lone_draft_tokens, num_tokens, seconds, mtp
            )
        if not self._lone_draft_tokens:
            self.token.add(seconds)

    def _record_first_token(
        self, prompt: _LonePrompt, results: Sequence[Generated], now: float
    ) -> None:
        for result in results:
            if result.request == prompt.request_id:
                self._speed.first_token(prompt.num_tokens, result.cached, now - prompt.submitted_at)
                self._lone_prompt = None

    def longest(self, now: float) -> float:
        """Return how many seconds the oldest step has been in flight."""
        return now - min((step.sent_at for step in self._sent.values()), default=now)

    def is_stalled(self, now: float) -> bool:
        """Whether a step takes far longer than earlier ones did."""
        if not self._sent:
            return False
        # Steps compare by their first field, `sent_at`.
        oldest = min(self._sent.values())
        started = max(oldest.sent_at, self._returned_at, self.encoding_until)
        return now - started > self._watchdog.timeout_s(oldest.work)

    def work_within(self, seconds: float) -> float | None:
        """How much prefill a stage can do in `seconds`, in the unit of `total_work`; None if not
        known yet."""
        return seconds / self._seconds_per_work.value if self._seconds_per_work.value else None

    @property
    def metrics(self) -> HeadMetrics:
        seconds = sum(seconds for seconds, _ in self._recent_steps)
        tokens = sum(tokens for _, tokens in self._recent_steps)
        alone = self._speed.decode(1)
        prefill = self._speed.prefill
        concurrency = self._speed.max_requests if self._speed.max_requests > 1 else 0
        return HeadMetrics(
            token_s=alone.seconds,
            token_context=alone.tokens,
            concurrent_requests=concurrency,
            concurrent_token_s=self._speed.decode(concurrency).seconds,
            ttft_s=prefill.seconds * prefill.tokens,
            ttft_tokens=prefill.tokens,
            tokens_per_s=tokens / seconds if seconds else 0.0,
            tokens_per_step=self.speculation.tokens_per_step,
        )
