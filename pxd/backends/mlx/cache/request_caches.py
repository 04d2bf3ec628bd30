"""Keeps the KV caches of requests, alone or merged into a batch that decodes together.

A batch is kept from step to step while its members stay the same. When they change, mlx-lm's batch
caches cut out those that leave and append those that join.

Measured on two CPU cores with MLX 0.32.4 in bfloat16: one step of 8 requests takes 7.7 ms as a
batch and 31 ms one by one (demo model), or 188 and 464 ms (100M weights). Batching only the
projections and attending row by row would need no padding, but was 1.1 to 1.7 times slower.

Families in which padding would change the result, such as DeepSeek V4, decode one by one.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import mlx.core as mx
from mlx_lm.models.cache import BatchKVCache, KVCache

from pxd.backends.mlx.cache.draft_states import DraftStates
from pxd.backends.mlx.cache.state import compact_state, flatten_caches, get_kv_caches
from pxd.backends.mlx.stage import Caches
from pxd.scheduler.blocks import BLOCK_TOKENS, round_up_to_blocks
from pxd.worker.padding import split_by_length


@dataclass(eq=False)
class RequestCaches:
    """A request whose KV is in `caches` of its own, or in one row of a batch's.

    One of `caches` and `batch` is set. Both are None once the request is dropped.
    """

    request_id: int
    seq_len: int
    caches: Caches | None
    batch: "DecodeBatch | None" = None
    num_blocks: int = 0  # how many the scheduler has given it; its own caches never take more
    draft_states: DraftStates | None = None  # from a pass with drafts until `truncate`


class DecodeBatch:
    """Requests that share batch caches; row i belongs to `members[i]`.

    Caches are copied one layer at a time: all at once would double their memory for a moment.
    """

    def __init__(self, members: Sequence[RequestCaches]) -> None:
        self.members: list[RequestCaches] = []
        self.caches: Caches = []
        self.add(members)

    @property
    def padding(self) -> int:
        return count_padding_tokens({request: request.seq_len for request in self.members})

    def dissolve(self) -> None:
        """Give every member its own caches again."""
        self.remove(self.members, keep_caches=True)

    def add(self, to_add: Sequence[RequestCaches]) -> None:
        """Append requests that have caches of their own."""
        # Drop every reference to a layer's old caches before `mx.eval`, which can then free them.
        # Otherwise the whole KV cache would exist twice, rather than one layer of it.
        unmerged = [unbatch(request) for request in to_add]
        for layer in range(len(unmerged[0])):
            layer_caches = [caches.pop(0) for caches in unmerged]
            merged = layer_caches[0].merge(layer_caches)  # a class method
            del layer_caches
            if self.members:
                self.caches[layer].extend(merged)
            else:
                self.caches.append(merged)
            del merged
            mx.eval(self.caches[layer].state)
        self.members.extend(to_add)
        for request in to_add:
            request.caches = None
            request.batch = self

    def reorder(self, members: list[RequestCaches]) -> None:
        rows = mx.array([self.members.index(member) for member in members])
        for cache in self.caches:
            cache.filter(rows)
            mx.eval(cache.state)
        self.members = members

    def remove(self, to_remove: Iterable[RequestCaches], *, keep_caches: bool) -> None:
        """Take requests out; with `keep_caches`, each keeps its row as its own caches.

        If no member of the greatest length stays, the others leave too, each with its caches.
        """
        removed = set(to_remove)
        staying = [member for member in self.members if member not in removed]
        leaving = [member for member in self.members if member in removed]
        to_extract = list(leaving) if keep_caches else []
        max_seq_len = max((member.seq_len for member in self.members), default=0)
        if all(member.seq_len < max_seq_len for member in staying):
            # The arrays would stay as wide as the longest request, which is leaving. Dissolve the
            # batch to free that memory.
            to_extract += staying
            leaving += staying
            staying = []
        extracted = self._split_caches(to_extract, staying)
        for member in leaving:
            member.caches = extracted.get(member)
            member.batch = None
        self.members = staying

    def _split_caches(
        self, to_extract: Sequence[RequestCaches], staying: Sequence[RequestCaches]
    ) -> dict[RequestCaches, Caches]:
        """Copy out the rows of `to_extract`, and shrink the batch to the rows of `staying`."""
        rows = {member: row for row, member in enumerate(self.members)}
        extracted: dict[RequestCaches, Caches] = {member: [] for member in to_extract}
        for layer in range(len(self.caches)):
            # If nobody stays, free each layer's cache as soon as its rows are extracted.
            batch_cache = self.caches[layer] if staying else self.caches.pop(0)
            new_caches = [batch_cache.extract(rows[member]) for member in to_extract]
            # Otherwise these requests would keep the whole batch's arrays alive.
            compact_state(new_caches)
            for member, cache in zip(to_extract, new_caches, strict=True):
                extracted[member].append(cache)
            states = [cache.state for cache in new_caches]
            if staying:
                batch_cache.filter(mx.array([rows[member] for member in staying]))
                states.append(batch_cache.state)
            mx.eval(states)
        return extracted


def unbatch(request: RequestCaches) -> Caches:
    """Take the request out of its batch, if it is in one, and return its own caches."""
    if request.batch is not None:
        request.batch.remove([request], keep_caches=True)
    if request.caches is None:
        raise RuntimeError(f"request {request.request_id} has lost its caches")
    return request.caches


def slice_kv(request: RequestCaches, start: int, end: int) -> list[mx.array]:
    """Return the keys and values of positions [start, end), of every layer in turn.

    Each is ``(1, kv_heads, end - start, head_dim)`` in the cache's dtype. Nothing is evaluated,
    and the request stays in its batch.
    """
    batch = request.batch
    arrays = []
    row = batch.members.index(request) if batch else 0
    for cache in get_kv_caches(batch.caches if batch else unbatch(request)):
        padding = cache.left_padding[row].item() if isinstance(cache, BatchKVCache) else 0
        for array in (cache.keys, cache.values):
            arrays.append(array[row : row + 1, :, padding + start : padding + end, :])
    return arrays


def align_growth_to_blocks(caches: Caches, num_tokens: int) -> None:
    """Let caches that are about to get `num_tokens` tokens grow by blocks, not by 256 positions."""
    for cache in flatten_caches(caches):
        if type(cache) is KVCache:
            # `offset` is the cache's length, and `step` how much mlx-lm allocates when it is full.
            cache.step = round_up_to_blocks(cache.offset + num_tokens) - cache.offset
            if (
                cache.keys is not None
                and cache.offset < cache.keys.shape[2] < cache.offset + num_tokens
            ):
                # It is about to grow. Drop its unused tail first, so it ends at a block boundary.
                cache.keys, cache.values = cache.keys_and_values()
        elif type(cache).__module__ == KVCache.__module__ and hasattr(cache, "step"):
            # mlx-lm's other growing caches, such as those of batches.
            cache.step = BLOCK_TOKENS


def count_padding_tokens(lengths: Mapping[RequestCaches, int]) -> int:
    """Return the max positions that a batch takes beyond the blocks of its requests.

    `lengths` has each request's tokens before the one that it decodes next.
    """
    # All rows are as wide as the longest, and a batch's caches grow by up to a block beyond that.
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
    descending = [lengths[request] for request in ordered]
    # Retry with half the cost, which splits more, until the padding fits. At 0, all run alone.
    while pass_cost:
        groups = [ordered[part] for part in split_by_length(descending, pass_cost)]
        padding = 0
        for group in groups:
            if len(group) > 1:
                padding += count_padding_tokens({request: lengths[request] for request in group})
        if padding <= max_padding:
            return groups, padding
        pass_cost //= 2
    return [[request] for request in ordered], 0


def merge_into_batch(requests: Sequence[RequestCaches]) -> DecodeBatch:
    """Make a batch of exactly these requests, with as little copying as possible."""
    batch = _find_batch_to_reuse(requests)
    if batch is None:
        return DecodeBatch(requests)
    wanted = {id(request) for request in requests}
    to_remove = [member for member in batch.members if id(member) not in wanted]
    if to_remove:
        batch.remove(to_remove, keep_caches=True)
    # `remove` may have dissolved the batch, so only now is it known who is missing.
    to_add = [request for request in requests if request.batch is not batch]
    if to_add:
        batch.add(to_add)
    return batch


def _find_batch_to_reuse(requests: Sequence[RequestCaches]) -> DecodeBatch | None:
    """Return the batch that has the most of these requests; None if none is in a batch."""
    counts: dict[DecodeBatch, int] = {}
    for request in requests:
        if request.batch is not None:
            counts[request.batch] = counts.get(request.batch, 0) + 1
    return max(counts, key=lambda batch: counts[batch], default=None)


def free_caches(requests: Iterable[RequestCaches]) -> None:
    """Free the caches of requests that are gone."""
    batches: dict[DecodeBatch, list[RequestCaches]] = {}
    for request in requests:
        request.caches = None
        request.draft_states = None
        if request.batch is not None:
            batches.setdefault(request.batch, []).append(request)
    for batch, to_remove in batches.items():
        batch.remove(to_remove, keep_caches=False)
