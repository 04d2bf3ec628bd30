"""Sets the limits of a head's next step from its timings: prefill budget, and whether to
speculate.

Long prefill chunks are efficient, but every decoding request waits for them. So a step's prefill is
limited to a time, which measured speeds convert into *work*. One unit of work is the cost of a
prompt's first token; a later token costs `token_work_at(position)`. A *tenant* is an API key.
"""

from collections import Counter

from pxd.scheduler.batch import token_work_at
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import OffloadMode, StepLimits
from pxd.serving.pipeline.timings import PipelineTimings
from pxd.wire import MAX_DRAFT_TOKENS

MAX_PREFILL_S = 0.5
"""How long the prompts in one step may occupy all stages together, while others decode."""
INITIAL_PREFILL_TOKENS = BLOCK_TOKENS
"""Prompt tokens per step until the prefill speed is known."""
TENANT_LINGER_S = 10.0
"""Steps stay short for this long after another tenant's request, as its next one often follows."""


class ActiveTenants:
    """Knows which tenants have requests at a head, or had one just now."""

    def __init__(self) -> None:
        self._requests: Counter[str] = Counter()
        self._last_ended: dict[str, float] = {}

    def on_request_started(self, tenant: str) -> None:
        self._requests[tenant] += 1

    def on_request_ended(self, tenant: str, now: float) -> None:
        self._requests[tenant] -= 1
        if self._requests[tenant] <= 0:
            del self._requests[tenant]
        self._last_ended[tenant] = now

    def count_active(self, now: float) -> int:
        """Forget the tenants that have been idle for `TENANT_LINGER_S`, and count the others."""
        self._last_ended = {
            name: at for name, at in self._last_ended.items() if now < at + TENANT_LINGER_S
        }
        return len(self._requests.keys() | self._last_ended.keys())


def compute_step_limits(
    timings: PipelineTimings,
    scheduler: Scheduler,
    *,
    speculate: str,
    is_multi_tenant: bool,
    stores: OffloadMode,
) -> StepLimits:
    """Return the limits for the scheduler's next step.

    Args:
        speculate: The value of the option `--speculate`.
        is_multi_tenant: Whether several tenants are active.
        stores: Which KV blocks the step may offload.
    """
    config = scheduler.config
    # Both are 0 if any running request is decoding.
    prefill_tokens, position = scheduler.prefill_progress
    num_stages = config.stages
    is_single_request = scheduler.num_running <= 1
    # In a batch, draft tokens would slow down the other requests, and nothing measures that cost.
    can_speculate = config.capabilities.can_rollback and speculate != "off" and is_single_request
    # With several tenants, prefill gets as much time as a decode, and at most halves its speed.
    prefill_s = (
        min(timings.decode_step_time.value, MAX_PREFILL_S) if is_multi_tenant else MAX_PREFILL_S
    )
    work_budget = timings.estimate_work_budget(prefill_s / num_stages) or INITIAL_PREFILL_TOKENS
    if prefill_tokens and not is_multi_tenant:
        # No decode and no other tenant is waiting, so use the chunk size that is fastest.
        work_budget = _raise_budget_to_best_chunk(work_budget, timings, prefill_tokens, position)
    return StepLimits(
        work_budget=work_budget,
        # A spare step keeps stages busy while frames travel. Decodes would have to wait behind it.
        spare_steps=1 if num_stages > 1 and prefill_tokens > 0 else 0,
        shared=is_multi_tenant,
        max_draft_tokens=MAX_DRAFT_TOKENS if can_speculate else 0,
        speculation=timings.speculation,
        stores=stores,
    )


def _raise_budget_to_best_chunk(
    work_budget: float, timings: PipelineTimings, prefill_tokens: int, position: int
) -> float:
    """Return a budget of at least `work_budget` that prefills the rest of a prompt most quickly."""
    work_per_token = token_work_at(position)
    chunk_tokens = timings.chunk_sizer.choose_chunk_size(
        prefill_tokens, position, timings.decode_step_time.value
    )
    # The scheduler runs at least a block, however slow the pipeline is.
    work_budget = max(work_budget, max(chunk_tokens, BLOCK_TOKENS) * work_per_token)
    remaining_work = prefill_tokens * work_per_token
    if remaining_work <= 1.5 * work_budget:
        # Finish the prompt now, rather than spend a whole step on a small remainder.
        return 2 * work_budget
    return work_budget
