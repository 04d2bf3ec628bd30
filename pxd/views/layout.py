"""Words a pipeline's layout, for `pxd plan` and `pxd show`."""

from collections.abc import Iterator, Sequence

from pxd.api_types.operations import LayoutView
from pxd.planning.layout import layout_on
from pxd.planning.model import Layout, Placement
from pxd.planning.result import PlanInputs
from pxd.scheduler.cache_sizes import HOUSEHOLD_REQUESTS, TOKENS_PER_REQUEST, shared_cache_tokens
from pxd.scheduler.capabilities import Capabilities
from pxd.views.formats import format_size

_BATCH = "a batch of"


def make_layout_view(
    inputs: PlanInputs,
    placement: Placement,
    wanted: Layout,
    stages: Sequence[Layout],
    context: int,
    requests: int,
    kv_tokens: int = 0,
) -> LayoutView:
    """Combine the layouts of a pipeline's `stages`, of which `requests` run at once.
    `kv_tokens` is the size of its KV cache, once that is allocated."""
    kinds = {offer.id: offer.memory_kind for offer in inputs.offers}
    gave_up: list[str] = []
    wanted_batches = []
    for (node_id, _, _), layout in zip(placement, stages, strict=True):
        wanted_here = layout_on(wanted, kinds.get(node_id, "cpu"))
        gave_up += _list_missing(layout, wanted_here)
        wanted_batches.append(wanted_here.batch)
    if stages[-1].draft_bytes < wanted.draft_bytes:
        gave_up.append("the draft model")
    kv_tokens = kv_tokens or shared_cache_tokens(context, stages[0].min_requests)
    num_fitting = kv_tokens // max(1, min(context, TOKENS_PER_REQUEST))
    return LayoutView(
        context=context,
        batch=min(layout.batch for layout in stages),
        wanted_batch=min(wanted_batches),
        requests=requests,
        full_requests=min(requests, num_fitting) if inputs.model.is_paged else requests,
        snapshots=min(layout.snapshots for layout in stages),
        attention_bytes=max(layout.attention_bytes for layout in stages),
        draft_bytes=stages[-1].draft_bytes,
        gave_up=list(dict.fromkeys(gave_up)),
    )


def _list_missing(layout: Layout, wanted: Layout) -> Iterator[str]:
    if layout.batch < wanted.batch:
        yield f"{_BATCH} {wanted.batch:,}"
    if layout.requests < min(wanted.requests, HOUSEHOLD_REQUESTS):
        yield f"{HOUSEHOLD_REQUESTS} requests at once"
    if layout.snapshots < wanted.snapshots:
        yield f"{wanted.snapshots} snapshots for drafts"
    if layout.attention_bytes < wanted.attention_bytes:
        yield "full-size batches for long prompts"


def explain_drafts(capabilities: Capabilities, why_no_drafter: str) -> str:
    """Say where a pipeline's draft tokens come from."""
    if not capabilities.can_rollback:
        return "off (the engine does not support it for this model)"
    if why_no_drafter:
        return f"prompt lookup only ({why_no_drafter})"
    return "draft model and prompt lookup"


def format_layout(view: LayoutView) -> list[str]:
    """Return a line for each property of a layout."""
    lines = [f"Context: {view.context:,} tokens"]
    if 0 < view.batch < view.wanted_batch:
        lines.append(
            f"Batch size: {view.batch:,} (reduced from {view.wanted_batch:,} to save memory)"
        )
    elif view.batch:
        lines.append(f"Batch size: {view.batch:,}")
    if 0 < view.full_requests < view.requests:
        each = f"{min(view.context, TOKENS_PER_REQUEST):,} tokens"
        shorter = f"up to {view.requests} shorter ones"
        lines.append(f"Concurrent requests: {view.full_requests} with {each}, or {shorter}")
    elif view.requests:
        lines.append(f"Concurrent requests: {view.requests}")
    if view.snapshots:
        lines.append(f"State snapshots for speculative decoding: {view.snapshots}")
    if view.draft_bytes:
        lines.append(f"Memory for the draft model: {format_size(view.draft_bytes)}")
    if view.attention_bytes:
        lines.append(f"Memory for processing long prompts: {format_size(view.attention_bytes)}")
    if others := [item for item in view.gave_up if not item.startswith(_BATCH)]:
        lines.append(f"More memory would allow: {', '.join(others)}")
    return lines
