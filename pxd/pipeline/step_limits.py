"""Sets the limits of a head's next step from its timings: prefill budget, and whether to
speculate.

Long prefill chunks are efficient, but every decoding request waits for them. So a step's prefill is
limited to a time, which the measured speed converts into work; see `pxd.scheduler.chunk_size`.
"""

from bisect import bisect_right

from pxd.pipeline.timings import PipelineTimings
from pxd.scheduler.chunk_size import MAX_STEP_S
from pxd.scheduler.run_ahead import is_worth_running_ahead
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import MIN_TENANT_DECODES, OffloadMode, StepLimits
from pxd.scheduler.speculation_policy import DraftPrices
from pxd.wire import MAX_DRAFT_TOKENS, MAX_MTP_TOKENS

MAX_PREFILL_S = 0.5
"""How long the prompts in one step may occupy all stages together, while others decode."""


def compute_step_limits(
    timings: PipelineTimings,
    scheduler: Scheduler,
    *,
    speculate: str,
    stores: OffloadMode,
) -> StepLimits:
    """Return the limits for the scheduler's next step.

    Args:
        speculate: The value of the option `--speculate`.
        stores: Which KV blocks the step may offload.
    """
    config = scheduler.config
    num_stages = config.stages
    can_speculate = config.capabilities.can_rollback and speculate != "off"
    snapshots = config.capabilities.snapshots
    # A stage with so few has no room on its device for the state that a longer draft must save.
    max_draft_tokens = snapshots if 0 < snapshots < MAX_MTP_TOKENS else MAX_DRAFT_TOKENS

    step_s = timings.decode_step_time.value or timings.prices.batch_s(1)

    def estimate_work(seconds: float) -> float:
        """Return the work of a step that occupies all stages together for `seconds`."""
        return timings.estimate_work(seconds / num_stages)

    return StepLimits(
        work_budget=estimate_work(MAX_PREFILL_S) - config.pass_cost.overhead,
        prefill_only_budget=estimate_work(MAX_STEP_S) - config.pass_cost.overhead,
        # A decode step is nearly all overhead.
        measured_overhead=estimate_work(timings.decode_step_time.value),
        max_draft_tokens=max_draft_tokens if can_speculate else 0,
        speculation=timings.speculation,
        stores=stores,
        may_run_ahead=is_worth_running_ahead(step_s, scheduler.num_running),
        max_tenant_decodes=_limit_tenant_decodes(timings.prices, scheduler),
    )


def _limit_tenant_decodes(prices: DraftPrices, scheduler: Scheduler) -> int:
    """Return how many decodes of one tenant leave another's response half of its speed."""
    counts = range(MIN_TENANT_DECODES, scheduler.num_running)
    # Only a pipeline of GPUs runs ahead. On a CPU, further rows are never cheap.
    if not (counts and scheduler.config.capabilities.runs_ahead):
        return MIN_TENANT_DECODES
    max_s = 2 * prices.batch_s(1)
    num_affordable = bisect_right(counts, max_s, key=lambda count: prices.batch_s(count + 2))
    return MIN_TENANT_DECODES + num_affordable
