"""Which `Layout` a model should have, and in what order its parts get memory.

The planner and llama.cpp's executor share this order, so a device that refuses memory gives up the
same things as a plan for a smaller device. After the weights and the context, a GGUF model gets:

1. A second concurrent request, and a batch of 512 tokens.
2. If it is hybrid, a snapshot of its state for each draft token that it may have to undo, and then
   a third request. With fewer than `MAX_MTP_TOKENS` snapshots, it drafts only that many tokens.
3. A batch of up to `FULL_BATCH`. With experts in RAM, this comes before step 2.
4. A drafter that has a file of its own, or a large built-in one, such as GLM-5.3-Flash's.
5. More concurrent requests: four or five, or more if each needs little memory.

A model on MLX gets only working memory for long prompts.
"""

from collections.abc import Callable

from msgspec.structs import replace

from pxd.model_options import MAX_PARALLEL
from pxd.planning.cost.llama_cpp_cache import CPU_BATCH, bare_state_bytes
from pxd.planning.model import MAX_SIZE, NO_LAYOUT, Layout, MemoryKind, ModelCost
from pxd.scheduler.cache_sizes import HOUSEHOLD_REQUESTS
from pxd.wire import MAX_MTP_TOKENS

SMALLEST_BATCH = 128
"""A smaller batch would cost most of the prefill speed, for a few tokens of context."""
CROWD_BATCH = 512
"""The smallest batch for more requests than a household's. Prompts take most of a crowd's time."""
FULL_BATCH = 2048
"""Each pass has a fixed price, so the largest chunk of the scheduler gives the shortest
workload."""
CARD_REQUESTS = 5
"""An agent, three subagents and a guest. That needs a card, whose checkpoints are in RAM."""
MAX_STATE_BYTES = 512 << 20
"""More than `HOUSEHOLD_REQUESTS` run at once only if their states fit into this."""
PREFILL_BYTES_PER_HIDDEN_VALUE = 384
MAX_PREFILL_BYTES = 1536 << 20
"""What a full pass takes on Metal. Its queue holds the inputs of several layers, but of fewer if
they are wide: Qwen3.5-9B, Qwen3.6-35B and Gemma 4 26B take 1.3 to 1.6 GiB on the simulated Mac."""

# Fields of a layout with ever larger values; see `fit_layout`.
_FIRST_STEPS = (("requests", 2), ("batch", 256), ("batch", 512))
_SNAPSHOTS = (*(("snapshots", count + 1) for count in range(MAX_MTP_TOKENS)), ("state_copies", 1))
_LARGE_BATCHES = (("batch", 1024), ("batch", FULL_BATCH))
_LAST_STEPS = (
    ("draft_bytes", MAX_SIZE),
    *(("requests", count) for count in (3, 4, CARD_REQUESTS, 8, 16, 31, MAX_PARALLEL)),
    *(("attention_bytes", mib << 20) for mib in (256, 512, 1024, 1536)),
)


def full_layout(model: ModelCost, context: int, min_requests: int = 0) -> Layout:
    """Return the layout that a model gets for `context` tokens if memory allows."""
    if model.encoder:
        return NO_LAYOUT
    if not model.gguf:
        pass_bytes = PREFILL_BYTES_PER_HIDDEN_VALUE * model.hidden_size * min(context, FULL_BATCH)
        return Layout(attention_bytes=min(pass_bytes, MAX_PREFILL_BYTES), min_requests=min_requests)
    layout = full_gguf_layout(
        context,
        state_bytes=sum(bare_state_bytes(model)),
        window=max(model.windows, default=0),
        is_paged=model.is_paged,
        can_snapshot=model.can_snapshot,
    )
    return replace(layout, requests=max(layout.requests, min_requests), min_requests=min_requests)


def full_gguf_layout(
    context: int, *, state_bytes: int, window: int, is_paged: bool, can_snapshot: bool
) -> Layout:
    """Like `full_layout`, from the bytes of one request's state and the tokens of its window."""
    batch = min(FULL_BATCH, max(SMALLEST_BATCH, context))
    snapshots = MAX_MTP_TOKENS if can_snapshot else 0
    if not is_paged:
        return Layout(batch, HOUSEHOLD_REQUESTS, snapshots)
    num_states = MAX_STATE_BYTES // max(1, state_bytes * (snapshots + 1))
    # All windows together get no more cells than the context has.
    num_windows = context // max(1, window)
    requests = max(HOUSEHOLD_REQUESTS, min(num_states, num_windows, MAX_PARALLEL))
    # llama.cpp would allocate the copy anew whenever a window has grown.
    state_copies = 1 if can_snapshot and not window else 0
    return Layout(batch, requests, snapshots, state_copies=state_copies)


def smallest_layout(layout: Layout) -> Layout:
    """Return the part of `layout` that every stage has room for."""
    batch = CROWD_BATCH if layout.min_requests > HOUSEHOLD_REQUESTS else SMALLEST_BATCH
    requests = min(layout.requests, max(1, layout.min_requests))
    return Layout(min(layout.batch, batch), requests, min_requests=layout.min_requests)


def fit_layout(
    wanted: Layout, fits: Callable[[Layout], bool], *, uploads_experts: bool = False
) -> Layout:
    """Return as much of `wanted` as `fits`, but at least its `smallest_layout`.

    Args:
        uploads_experts: Whether each pass copies experts from RAM. Twice the batch then reads
            almost twice as fast, which is worth more than snapshots.
    """
    if fits(wanted):
        return wanted
    layout = smallest_layout(wanted)
    exhausted = set()
    middle_steps = (*_LARGE_BATCHES, *_SNAPSHOTS)
    if wanted.snapshots and not uploads_experts:
        # Subagents come in groups of up to three.
        middle_steps = (*_SNAPSHOTS, ("requests", 3), *_LARGE_BATCHES)
    for field, value in (*_FIRST_STEPS, *middle_steps, *_LAST_STEPS):
        larger = replace(layout, **{field: min(value, getattr(wanted, field))})
        if field in exhausted or getattr(larger, field) <= getattr(layout, field):
            continue
        if larger.state_copies and larger.snapshots < MAX_MTP_TOKENS:
            continue
        if fits(larger):
            layout = larger
        else:
            exhausted.add(field)
    return layout


def layout_on(layout: Layout, kind: MemoryKind) -> Layout:
    """Return the part of a pipeline's layout that a kind of device gains from."""
    return replace(
        layout,
        batch=min(layout.batch, CPU_BATCH) if kind == "cpu" else layout.batch,
        attention_bytes=layout.attention_bytes if kind == "metal" else 0,
    )
