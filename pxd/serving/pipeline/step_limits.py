"""Sets the limits of a head's next step from its timings: prefill budget, and whether to
speculate."""

from collections import Counter

from pxd.scheduler.batch import work_at
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import StepLimits, Stores
from pxd.serving.pipeline.timings import PipelineTimings
from pxd.wire import MAX_DRAFT_TOKENS

PREFILL_S = 0.5
"""How long the prompts in one step may occupy all stages together, while others decode."""
FIRST_PREFILL = BLOCK_TOKENS
"""Prompt tokens per step until the prefill speed is known."""
SHARED_S = 10.0
"""Steps stay short for this long after another tenant's request, as its next one often follows."""


class ActiveTenants:
    """Knows which tenants have requests at a head, or had one just now."""

    def __init__(self) -> None:
        self._requests: Counter[str] = Counter()
        self._last_ended: dict[str, float] = {}

    def started(self, tenant: str) -> None:
        self._requests[tenant] += 1

    def ended(self, tenant: str, now: float) -> None:
        self._requests -= Counter([tenant])
        self._last_ended[tenant] = now

    def count(self, now: float) -> int:
        self._last_ended = {
            name: at for name, at in self._last_ended.items() if now < at + SHARED_S
        }
        return len(self._requests.keys() | self._last_ended.keys())


def step_limits(
    timings: PipelineTimings,
    scheduler: Scheduler,
    *,
    speculate: str,
    shared: bool,
    stores: Stores,
) -> StepLimits:
    """Return the limits for the scheduler's next step.

    Args:
        speculate: The value of the option `--speculate`.
        shared: Whether several tenants are active.
        stores: Which KV blocks the step may offload.
    """
    config = scheduler.config
    total, position = scheduler.prefill_progress
    stages = config.stages
    alone = scheduler.running <= 1
    # In a batch, draft tokens would slow down the other requests, and nothing measures that cost.
    speculates = config.capabilities.can_rollback and speculate != "off" and alone
    # With several tenants, prefill gets as much time as a decode, and at most halves its speed.
    prefill_s = min(timings.token.value, PREFILL_S) if shared else PREFILL_S
    work = timings.work_within(prefill_s / stages) or FIRST_PREFILL
    if total and not shared:
        tokens = timings.chunk_sizer.best(total, position, timings.token.value)
        # The scheduler runs at least a block, however slow the pipeline is.
        work = max(work, max(tokens, BLOCK_TOKENS) * work_at(position))
        if total * work_at(position) <= 1.5 * work:
            work *= 2  # The short rest would cost a whole step.
    return StepLimits(
        work_budget=work,
        # A spare step keeps stages busy while frames travel. Decodes would have to wait behind it.
        spare_steps=1 if stages > 1 and total > 0 else 0,
        shared=shared,
        max_draft_tokens=MAX_DRAFT_TOKENS if speculates else 0,
        speculation=timings.speculation,
        stores=stores,
    )
