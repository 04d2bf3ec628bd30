"""Times the round trips of steps through a pipeline, as its scheduler (the head) sees them.

The results size prefill chunks, decide whether speculative decoding pays off, detect stalls, and
give the speeds in the status. Callers pass the times, in seconds. A statistic is 0 until it has
enough samples.

A step has one `Row` per request: `num_tokens` from `position` on, of which `num_samples` are
sampled. A decode row samples all its tokens, and has several only with draft tokens.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from pxd.pipeline.pipeline_speed import PipelineSpeed
from pxd.pipeline.running_median import RunningMedian, make_decode_median
from pxd.pipeline.step_watchdog import StepWatchdog
from pxd.scheduler.chunk_size import PassCost
from pxd.scheduler.requests import Generated
from pxd.scheduler.speculation_policy import Decodes, DraftPrices, SpeculationPolicy
from pxd.wire import Row

MIN_PREFILL_TOKENS = 32
"""At the head, a step counts as prefill if one of its rows has this many tokens."""

STALLED_S = 3.0
MAX_STALLED_S = 30.0
STALLED_FACTOR = 5.0
"""A step is stalled if it takes `STALLED_FACTOR` times longer than earlier ones, within these
limits. Confirming that an executor is frozen takes half a minute or more; until then requests are
better off elsewhere."""


def is_single_decode(rows: Sequence[Row]) -> bool:
    """Whether a step only decodes the next token of one request."""
    return len(rows) == 1 and rows[0].num_tokens == 1 and rows[0].num_samples == 1


class _SentStep(NamedTuple):
    sent_at: float
    work: int
    """The step's estimated cost, in multiples of the cost of a prompt's first token."""
    decode_context: int | None
    """The mean context length of its requests if they all decode, and otherwise None."""
    is_prefill: bool
    num_rows: int
    decodes: Decodes | None
    """What is in flight with it; None if steps of another kind affect its time."""
    is_ahead: bool
    """Whether it has only waited in the engine's queue for the step before it."""


class _Streak(NamedTuple):
    """The latest decode steps, as far as they all have draft tokens, or all have none."""

    has_drafts: bool = False
    length: int = 0


class _LonePrompt(NamedTuple):
    request_id: int
    num_tokens: int
    submitted_at: float


class PipelineTimings:
    """Measures one session of a pipeline at its head, and tracks the steps in flight.

    Steps return in the order in which they were sent. A *lone* step or prompt has the pipeline to
    itself, so its duration includes no waiting.
    """

    def __init__(self, pass_cost: PassCost, draft_prices: DraftPrices | None = None) -> None:
        self._pass_cost = pass_cost
        self._in_flight: dict[int, _SentStep] = {}
        """The steps in flight, by id."""
        self._last_returned_at = -math.inf
        self._interrupted_at = -math.inf
        self._watchdog = StepWatchdog(STALLED_S, MAX_STALLED_S, STALLED_FACTOR)
        self._lone_step_ids: set[int] = set()
        self._streak = _Streak()
        self._lone_prompt: _LonePrompt | None = None
        self.decode_step_time = make_decode_median()
        """Seconds for a plain decode step of a single request."""
        self.prices = draft_prices or DraftPrices()
        self.speculation = SpeculationPolicy(self.prices)
        self.speed = PipelineSpeed()
        self._num_decoding = 0
        """How many requests ran when the last step returned; 0 unless all steps only decoded."""
        self._seconds_per_work = RunningMedian(num_warmup=0, min_samples=1, window=5)
        self.encoding_until = -math.inf
        """When an image was last being encoded; infinity while one is. Steps beside the vision
        encoder are slower than usual, and are not measured."""

    @property
    def num_in_flight(self) -> int:
        """How many steps are in flight."""
        return len(self._in_flight)

    def on_request_submitted(
        self, request_id: int, prompt: int, now: float, *, alone: bool
    ) -> None:
        """Note a new request with `prompt` tokens; `alone` if the head had no other."""
        self._lone_prompt = _LonePrompt(request_id, prompt, now) if alone else None

    def on_step_sent(
        self,
        step: int,
        rows: Sequence[Row],
        now: float,
        *,
        has_prompt_logprobs: bool = False,
        is_ahead: bool = False,
    ) -> None:
        """Start timing a step."""
        decode_context = None
        samples_every_token = all(row.num_samples == row.num_tokens for row in rows)
        if rows and samples_every_token and not has_prompt_logprobs:
            decode_context = sum(row.position for row in rows) // len(rows)
        overlapping = [] if is_ahead else list(self._in_flight.values())
        if overlapping:
            self._lone_step_ids.clear()
        elif is_single_decode(rows):
            self._lone_step_ids.add(step)
        decodes = None
        if decode_context is None:
            self._streak = _Streak()
        else:
            num_steps = len(overlapping) + 1
            if self._extend_streak(num_steps, has_drafts=any(row.num_tokens > 1 for row in rows)):
                num_others = sum(sent.num_rows for sent in overlapping)
                decodes = Decodes(decode_context, num_others + len(rows), num_steps)
        has_long_row = any(row.num_tokens >= MIN_PREFILL_TOKENS for row in rows)
        is_prefill = decode_context is None and has_long_row
        self._in_flight[step] = _SentStep(
            now,
            round(self._pass_cost.work(rows)),
            decode_context,
            is_prefill,
            len(rows),
            decodes,
            is_ahead,
        )

    def _extend_streak(self, num_steps: int, *, has_drafts: bool) -> bool:
        """Count a decode step, and return whether only steps of its kind affect its time."""
        length = self._streak.length + 1 if has_drafts == self._streak.has_drafts else 1
        self._streak = _Streak(has_drafts, length)
        # A request's first plain step after a draft or a prompt may roll back, or build a graph.
        num_rounds = 1 if has_drafts else 2
        return length >= num_rounds * num_steps

    def on_step_failed(self, step: int) -> None:
        self._in_flight.pop(step, None)
        self._lone_step_ids.discard(step)

    def on_interrupted(self, now: float) -> None:
        """Do not measure the steps in flight, which a lapse has held up."""
        self._interrupted_at = now
        self._last_returned_at = now
        self._lone_prompt = None

    def get_step_seconds(self, step: int, now: float) -> float:
        """Return the time that a step in flight has taken; 0 for any other.

        Steps overlap, so each counts only from the return of the one before.
        """
        sent = self._in_flight.get(step)
        return now - max(sent.sent_at, self._last_returned_at) if sent else 0.0

    def on_step_returned(
        self, step: int, results: Sequence[Generated], now: float, *, running: int = 1
    ) -> None:
        """Record that a step has returned. `running` is how many requests go on after it."""
        if step not in self._in_flight:
            return
        num_tokens = sum(len(result.tokens) for result in results)
        only_decodes = all(sent.decode_context is not None for sent in self._in_flight.values())
        num_decoding = running if only_decodes else 0
        seconds = self.get_step_seconds(step, now)
        sent = self._in_flight.pop(step)
        is_lone = step in self._lone_step_ids
        self._lone_step_ids.discard(step)
        round_trip_s = seconds if sent.is_ahead else now - sent.sent_at
        if sent.sent_at < max(self.encoding_until, self._interrupted_at):
            # The vision encoder or a lapse has slowed this step down.
            self._last_returned_at = now
            self._num_decoding = 0
            self._lone_prompt = None
            return

        # The time between two returns measures decode speed only if the load stayed the same.
        if num_decoding and num_decoding == self._num_decoding:
            assert sent.decode_context is not None
            self.speed.record_decode_step(
                running, num_tokens, now - self._last_returned_at, sent.decode_context
            )
        self._num_decoding = num_decoding

        self._last_returned_at = now
        # A chunk behind another returns one stage later, but alone it needs the time of all stages.
        self._watchdog.record(sent.work, round_trip_s if sent.is_prefill else seconds)
        if sent.work:
            self.speed.recent_steps.append((seconds, num_tokens))
        if is_lone and (results or not sent.is_ahead):  # Without results, it was skipped.
            self.decode_step_time.add(round_trip_s)
        if sent.decode_context is not None:
            self.speed.output_counts.extend(len(row.tokens) for row in results if row.tokens)
        if results and sent.decodes is not None and sent.decodes.requests == running:
            count = min(result.num_draft_tokens for result in results)
            self.speculation.step_done(sent.decodes, count, round_trip_s, results[0].drafts)
        if sent.is_prefill:
            self._seconds_per_work.add(seconds / (self._pass_cost.overhead + sent.work))
        if self._lone_prompt is not None:
            self._record_first_token(self._lone_prompt, results, now)

    def _record_first_token(
        self, prompt: _LonePrompt, results: Sequence[Generated], now: float
    ) -> None:
        for result in results:
            if result.request_id == prompt.request_id:
                self.speed.record_ttft(
                    prompt.num_tokens, result.num_cached_tokens, now - prompt.submitted_at
                )
                self._lone_prompt = None

    def is_stalled(self, now: float) -> bool:
        """Whether a step takes far longer than earlier ones did."""
        if not self._in_flight:
            return False
        oldest = min(self._in_flight.values(), key=lambda step: step.sent_at)
        started = max(oldest.sent_at, self._last_returned_at, self.encoding_until)
        return now - started > self._watchdog.timeout_s(oldest.work)

    def estimate_work(self, seconds: float) -> float:
        """Return the work, overhead included, that a stage does in `seconds`; 0 if not known."""
        return seconds / self._seconds_per_work.value if self._seconds_per_work.value else 0.0
