"""Words a pipeline's layout, for `pxd plan` and `pxd show`."""

from collections.abc import Iterator, Sequence

from pxd.api_types.operations import LayoutView
from pxd.planning.layout import layout_on
from pxd.planning.model import Layout, Placement
from pxd.planning.result import PlanInputs
from pxd.scheduler.cache_sizes import HOUSEHOLD_REQUESTS
from pxd.scheduler.capabilities import Capabilities
from pxd.views.formats import format_size, pluralize


def make_layout_view(
    inputs: PlanInputs,
    placement: Placement,
    wanted: Layout,
    stages: Sequence[Layout],
    context: int,
    requests: int,
) -> LayoutView:
    """Combine the layouts of a pipeline's `stages`, of which `requests` run at once."""
    kinds = {offer.id: offer.memory_kind for offer in inputs.offers}
    gave_up: list[str] = []
    for (node_id, _, _), layout in zip(placement, stages, strict=True):
        gave_up += _list_missing(layout, layout_on(wanted, kinds.get(node_id, "cpu")))
    if stages[-1].draft_bytes < wanted.draft_bytes:
        gave_up.append("its drafter")
    return LayoutView(
        context=context,
        batch=min(layout.batch for layout in stages),
        requests=requests,
        snapshots=min(layout.snapshots for layout in stages),
        attention_bytes=max(layout.attention_bytes for layout in stages),
        draft_bytes=stages[-1].draft_bytes,
        gave_up=list(dict.fromkeys(gave_up)),
    )


def _list_missing(layout: Layout, wanted: Layout) -> Iterator[str]:
    if layout.batch < wanted.batch:
        yield f"a batch of {wanted.batch:,}"
    if layout.requests < min(wanted.requests, HOUSEHOLD_REQUESTS):
        yield f"{HOUSEHOLD_REQUESTS} requests at once"
    if layout.snapshots < wanted.snapshots:
        yield f"{wanted.snapshots} snapshots for drafts"
    if layout.attention_bytes < wanted.attention_bytes:
        yield "full passes for long prompts"


def explain_drafts(capabilities: Capabilities, why_no_drafter: str) -> str:
    """Say where a pipeline's draft tokens come from."""
    if not capabilities.can_rollback:
        return "none, as its engine cannot undo them"
    if why_no_drafter:
        return f"no drafter runs; {why_no_drafter}"
    return "from its drafter, and by prompt lookup"


def format_layout(view: LayoutView) -> str:
    parts = [f"context of {view.context:,} tokens"]
    if view.batch:
        parts.append(f"batch of {view.batch:,}")
    if view.requests:
        parts.append(f"{pluralize(view.requests, 'request')} at once")
    if view.snapshots:
        parts.append(f"{pluralize(view.snapshots, 'snapshot')} for drafts")
    if view.draft_bytes:
        parts.append(f"{format_size(view.draft_bytes)} for its drafter")
    if view.attention_bytes:
        parts.append(f"{format_size(view.attention_bytes)} for reading long prompts")
    text = ", ".join(parts)
    return f"{text}; gave up: {', '.join(view.gave_up)}" if view.gave_up else text
