"""Keeps the KV caches of requests, alone or merged into a batch that decodes together.

A batch is kept from step to step while its members stay the same. When they change, mlx-lm's batch
caches cut out those that leave and append those that join.

Measured on two CPU cores with MLX 0.32.4 in bfloat16: one step of 8 requests takes 7.7 ms as a
batch and 31 ms one by one (demo model), or 188 and 464 ms (100M weights). Batching only the
projections and attending row by row would need no padding, but was 1.1 to 1.7 times slower.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import mlx.core as mx
from mlx_lm.models.cache import BatchKVCache, KVCache

from pxd.executors.mlx.cache.state import compact, kv_of, leaves
from pxd.executors.mlx.stage import Caches
from pxd.scheduler.blocks import BLOCK_TOKENS, round_up_to_blocks


@dataclass(eq=False)
class RequestCaches:
    """A request whose KV is in `caches` of its own, or in one row of a batch's.

    One of `caches` and `batch` is set. Both are None once the request is dropped.
    """

    request: int
    seq_len: int
    caches: Caches | None
    batch: "DecodeBatch | None" = None
    num_blocks: int = 0  # how many the scheduler has given it; its own caches never take more


class DecodeBatch:
    """Requests that share batch caches; row i belongs to `members[i]`.

    Caches are copied one layer at a time: all at once would double their memory for a moment.
    """

    def __init__(self, members: Sequence[RequestCaches]) -> None:
        self.members: list[RequestCaches] = []
        self.caches: Caches = []
        self.join(members)

    @property
    def padding(self) -> int:
        return padding_of({request: request.seq_len for request in self.members})

    def dissolve(self) -> None:
        """Give every member its own caches again."""
        self.leave(self.members, keep_caches=True)

    def join(self, newcomers: Sequence[RequestCaches]) -> None:
        """Append requests that have caches of their own."""
        # Each request's caches are popped as they are merged, which frees their memory.
        unmerged = [unbatch(request) for request in newcomers]
        for layer in range(len(unmerged[0])):
            # `merge` is a class method, reached through the first newcomer's cache of this layer.
            merged = unmerged[0][0].merge([caches.pop(0) for caches in unmerged])
            if self.members:
                self.caches[layer].extend(merged)
            else:
                self.caches.append(merged)
            del merged
            mx.eval(self.caches[layer].state)
        self.members.extend(newcomers)
        for request in newcomers:
            request.caches = None
            request.batch = self

    def reorder(self, members: list[RequestCaches]) -> None:
        rows = mx.array([self.members.index(member) for member in members])
        for cache in self.caches:
            cache.filter(rows)
            mx.eval(cache.state)
        self.members = members

    def leave(self, leavers: Iterable[RequestCaches], *, keep_caches: bool) -> None:
        """Take requests out; with `keep_caches`, each keeps its row as its own caches."""
        leaver_ids = {id(request) for request in leavers}
        staying_rows = [
            row for row, request in enumerate(self.members) if id(request) not in leaver_ids
        ]
        leaving_rows = [
            row for row, request in enumerate(self.members) if id(request) in leaver_ids
        ]
        caches_by_row: dict[int, Caches] = {row: [] for row in leaving_rows if keep_caches}
        lengths = [request.seq_len for request in self.members]
        if all(lengths[row] < max(lengths) for row in staying_rows):
            # The batch would keep the memory for its longest request, so dissolve it.
            caches_by_row |= {row: [] for row in staying_rows}
            leaving_rows = leaving_rows + staying_rows
            staying_rows = []
        for layer in range(len(self.caches)):
            # If nobody stays, free each layer's cache as soon as its rows are extracted.
            cache = self.caches[layer] if staying_rows else self.caches.pop(0)
            changed = [cache.extract(row) for row in caches_by_row]
            # Otherwise these requests would keep the whole batch's arrays alive.
            compact(changed)
            for caches, extracted in zip(caches_by_row.values(), changed, strict=True):
                caches.append(extracted)
            if staying_rows:
                cache.filter(mx.array(staying_rows))
                changed.append(cache)
            mx.eval([updated.state for updated in changed])
        for row in leaving_rows:
            self.members[row].caches = caches_by_row.get(row)
            self.members[row].batch = None
        self.members = [self.members[row] for row in staying_rows]


def unbatch(request: RequestCaches) -> Caches:
    """Take the request out of its batch, if it is in one, and return its own caches."""
    if request.batch is not None:
        request.batch.leave([request], keep_caches=True)
    if request.caches is None:
        raise RuntimeError(f"request {request.request} has lost its caches")
    return request.caches


def slice_kv(request: RequestCaches, start: int, end: int) -> list[mx.array]:
    """Return the keys and values of positions [start, end), of every layer in turn.

    Each is ``(1, kv_heads, end - start, head_dim)`` in the cache's dtype. Nothing is evaluated,
    and the request stays in its batch.
    """
    batch = request.batch
    arrays = []
    row = batch.members.index(request) if batch else 0
    for cache in kv_of(batch.caches if batch else unbatch(request)):
        padding = cache.left_padding[row].item() if isinstance(cache, BatchKVCache) else 0
        for array in (cache.keys, cache.values):
            arrays.append(array[row : row + 1, :, padding + start : padding + end, :])
    return arrays


def grow_by_blocks(caches: Caches, count: int) -> None:
    """Let caches that are about to get `count` tokens grow by blocks, not by 256 positions."""
    for cache in leaves(caches):
        if type(cache) is KVCache:
            # `offset` is the cache's length, and `step` how much mlx-lm allocates when it is full.
            cache.step = round_up_to_blocks(cache.offset + count) - cache.offset
            if cache.keys is not None and cache.offset < cache.keys.shape[2] < cache.offset + count:
                # It is about to grow. Drop its unused tail first, so it ends at a block boundary.
                cache.keys, cache.values = cache.keys_and_values()
        elif type(cache).__module__ == KVCache.__module__ and hasattr(cache, "step"):
            # mlx-lm's other growing caches, such as those of batches.
            cache.step = BLOCK_TOKENS


def padding_of(lengths: Mapping[RequestCaches, int]) -> int:
    """Return the max positions that a batch takes beyond the blocks of its requests.

    `lengths` has each request's tokens before the one that it decodes next.
    """
    width = max(lengths.values()) + BLOCK_TOKENS
    return sum(max(0, width - request.num_blocks * BLOCK_TOKENS) for request in lengths)


def group_by_length(
    lengths: Mapping[RequestCaches, int], pass_cost: int, max_padding: float
) -> tuple[list[list[RequestCaches]], int]:
    """Divide requests of these lengths into batches. Returns them and their padding.

    A batch is split where that saves more than `pass_cost` positions of padding, and further until
    all padding together is at most `max_padding`.
    """
    ordered = sorted(lengths, key=lambda request: -lengths[request])
    # Retry with half the cost, which splits more, until the padding fits. At 0, all run alone.
    while pass_cost:
        groups = [[ordered[0]]]
        for index, request in enumerate(ordered[1:], 1):
            longest = lengths[groups[-1][0]]
            # A new batch from here on would spare this request and all shorter ones the difference.
            saved_padding = (longest - lengths[request]) * (len(ordered) - index)
            if saved_padding > pass_cost:
                groups.append([])
            groups[-1].append(request)
        padding = 0
        for group in groups:
            if len(group) > 1:
                padding += padding_of({request: lengths[request] for request in group})
        if padding <= max_padding:
            return groups, padding
        pass_cost //= 2
    return [[request] for request in ordered], 0


def merge_into_batch(requests: Sequence[RequestCaches]) -> DecodeBatch:
    """Make a batch of exactly these requests, with as little copying as possible."""
    best = _largest_overlap(requests)
    if best is None:
        return DecodeBatch(requests)
    wanted = {id(request) for request in requests}
    leavers = [member for member in best.members if id(member) not in wanted]
    if leavers:
        best.leave(leavers, keep_caches=True)
    newcomers = [request for request in requests if request.batch is not best]
    if newcomers:
        best.join(newcomers)
    return best


def _largest_overlap(requests: Sequence[RequestCaches]) -> DecodeBatch | None:
    """Return the batch that has the most of these requests; None if none is in a batch."""
    counts: dict[DecodeBatch, int] = {}
    for request in requests:
        if request.batch is not None:
            counts[request.batch] = counts.get(request.batch, 0) + 1
    return max(counts, key=lambda batch: counts[batch], default=None)


def drop(requests: Iterable[RequestCaches]) -> None:
    """Free the caches of requests that are gone."""
    batches: dict[DecodeBatch, list[RequestCaches]] = {}
    for request in requests:
        request.caches = None
        if request.batch is not None:
            batches.setdefault(request.batch, []).append(request)
    for batch, leavers in batches.items():
        batch.leave(leavers, keep_caches=False)
