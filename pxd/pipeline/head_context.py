"""What the sessions of one pipeline's head share: its settings, and what it has learned."""

import itertools
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from pxd.pipeline.crash_limits import CrashLimits
from pxd.pipeline.offload_pacer import OffloadPacer
from pxd.pipeline.write_budget import WriteBudget
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.requests import Generated
from pxd.scheduler.speculation_policy import DraftPrices

MAX_FAILED_PROMPTS = 256


class HeadObserver:
    """Watches a head, for metrics. It must change nothing, and this one does nothing."""

    def on_queued(self, request_id: int, now: float) -> None:
        """A client's request is accepted."""

    def on_step_sent(self, step: PlannedStep, now: float) -> None:
        """A step has left, or is held for the tokens of the one before it."""

    def on_step_returned(self, results: Sequence[Generated], now: float) -> None:
        """A step has succeeded."""

    def on_removed(self, request_id: int) -> None:
        """A request has ended, in whatever way."""


@dataclass
class HeadContext:
    pipeline: str
    """The pipeline's id, which every frame carries."""
    speculate: str = "on"
    """The value of the option `--speculate`."""
    draft_prices: DraftPrices = field(default_factory=DraftPrices)
    """The plan's estimate of how long steps take. A change takes effect with the next session."""
    offload_pacer: OffloadPacer = field(default_factory=lambda: OffloadPacer(WriteBudget(0)))
    observer: HeadObserver = field(default_factory=HeadObserver)
    crash_limits: CrashLimits = field(default_factory=CrashLimits)
    request_ids: Iterator[int] = field(default_factory=itertools.count)
    """No id returns in a later session, where a late verdict would blame the wrong request."""
    failed_prompt_ids: deque[int] = field(default_factory=lambda: deque(maxlen=MAX_FAILED_PROMPTS))
    """One for each attempt that an engine has failed in. The next attempt is a suspect, even if it
    is a new request with the same prompt."""
