"""Sets the limits of a head's next step from its timings: prefill budget, and whether to
speculate."""

from collections import Counter

from pxd.engine.batch import work_at
from pxd.engine.blocks import BLOCK_TOKENS
from pxd.engine.scheduler import Scheduler
from pxd.engine.scheduler_config import StepLimits, Stores
from pxd.serving.pipeline.timings import PipelineTimings
from pxd.wire import MAX_DRAFT_TOKENS

PREFILL_S = 0.5
"""How long the prompts in one step may occupy all stages together, while others decode."""
FIRST_PREFILL = BLOCK_TOKENS
"""Prompt tokens per step until the prefill speed is known."""
SHARED_S = 10.0
"""Steps stay short for so long after another tenant's request, as its next one often follows."""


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
    """`speculate` is the value of that option. `shared` says that several tenants are active."""
    config, (total, position) = scheduler.config, scheduler.prefill_progress
    stages, alone = config.stages, scheduler.running <= 1
    # Beside others, a request's draft tokens would take their time, and nothing would count that.
    speculates = config.capabilities.can_rollback and speculate != "off" and alone
    # Shared, prompts get as much time as a decode, so that they at most halve the others' speed.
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
        spare_steps=int(stages > 1 and total > 0),
        shared=shared,
        max_draft_tokens=MAX_DRAFT_TOKENS if speculates else 0,
        speculation=timings.speculation,
        stores=stores,
    )
