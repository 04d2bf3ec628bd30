"""Blocks, their names, and what a stage knows of them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.backends.mlx.cache.block_mirror import BlockMirror, BlockRun, MirrorError
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS, BlockHashes, BlockPool
from pxd.wire import NewBlocks, NewRequest

GREEDY = SamplingParams(temperature=0)


def names(*tokens: int, root: bytes = b"m") -> list[bytes]:
    return BlockHashes(root, 2).hash_prefix(tokens, len(tokens) // 2)


def test_block_hash_depends_on_all_earlier_tokens_and_the_root() -> None:
    assert names(1, 2, 3, 4)[0] == names(1, 2, 9, 9)[0]
    assert names(1, 2, 3, 4)[1] != names(9, 2, 3, 4)[1]
    assert names(1, 2)[0] != names(1, 2, root=b"n")[0]
    growing = BlockHashes(b"m", 2)
    assert growing.hash_prefix([1, 2, 3], 1) == names(1, 2)
    assert growing.hash_prefix([1, 2, 3, 4], 2) == names(1, 2, 3, 4)


def test_released_blocks_stay_cached_until_evicted_tail_first() -> None:
    pool = BlockPool(4)
    first = pool.allocate(2)
    for block, name in zip(first, (b"a", b"b"), strict=True):
        pool.register(block, name)
    pool.release(first)
    assert pool.num_free == 4
    assert pool.find([b"a", b"b", b"c"]) == first
    blank = pool.allocate(2)
    assert pool.find([b"a", b"b"]) == first
    # The end of a prefix goes first: without its beginning it could not be found.
    pool.allocate(1)
    assert pool.find([b"a", b"b"]) == first[:1]
    pool.release(blank)


def test_block_pool_evicts_least_recently_used_prefix_first() -> None:
    pool = BlockPool(2)
    for name in (b"a", b"b"):
        [block] = pool.allocate(1)
        pool.register(block, name)
        pool.release([block])
    [found] = pool.find([b"a"])
    pool.acquire(found)
    pool.release([found])
    pool.allocate(1)
    assert pool.find([b"a"])
    assert not pool.find([b"b"])


def test_allocate_never_takes_blocks_that_are_still_referenced() -> None:
    pool = BlockPool(2)
    held = pool.allocate(1)
    pool.acquire(held[0])
    pool.release(held)
    assert pool.num_free == 1
    with pytest.raises(ValueError, match="2 blocks wanted"):
        pool.allocate(2)


def test_uncache_removes_block_from_prefix_lookup() -> None:
    pool = BlockPool(2)
    [block] = pool.allocate(1)
    pool.register(block, b"a")
    pool.uncache(block)
    assert not pool.find([b"a"])
    pool.release([block])
    assert (pool.num_free, pool.num_cached) == (2, 0)


def _named(pool: BlockPool, block: int) -> bool:
    return any(pool.block_of(bytes([number])) == block for number in range(10))


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 9)), max_size=80))
def test_no_block_leaks_or_has_two_owners(operations: list[tuple[int, int]]) -> None:
    pool = BlockPool(8)
    held: list[list[int]] = []
    for kind, number in operations:
        if kind == 0 and number <= pool.num_free:
            held.append(pool.allocate(number))
        elif kind == 1 and held:
            pool.release(held.pop(number % len(held)))
        elif kind == 2 and held and (group := held[number % len(held)]):
            pool.register(group[0], bytes([number]))
        elif kind == 3:
            found = pool.find([bytes([number])])
            for block in found:
                pool.acquire(block)
            held.append(found)
        counts: dict[int, int] = {}
        for block in (block for group in held for block in group):
            counts[block] = counts.get(block, 0) + 1
        assert pool.num_used == len(counts)
        assert pool.num_cached - pool.num_evictable == sum(
            b in counts for b in range(8) if _named(pool, b)
        )
        assert all(pool.ref_count(block) == count for block, count in counts.items())


def new_request(request: int, *hits: int) -> NewRequest:
    return NewRequest(request, GREEDY, len(hits) * BLOCK_TOKENS, hits)


def test_block_mirror_maps_prefix_hits_to_blocks_of_earlier_requests() -> None:
    mirror = BlockMirror()
    assert mirror.open(new_request(1)) == []
    mirror.assign([NewBlocks(1, (5, 6, 7))])
    mirror.release([1])
    full = {0: 3 * BLOCK_TOKENS}
    mirror.check([new_request(2, 5, 6)], full)
    assert mirror.open(new_request(2, 5, 6)) == [BlockRun(0, 0, 2)]
    # It takes the first block over and has a copy of the second.
    assert mirror.assign([NewBlocks(2, (5, 8))]) == []
    assert mirror.live_runs(0) == [BlockRun(0, 1, 2)]
    mirror.check([new_request(3, 5, 6)], full | {1: 2 * BLOCK_TOKENS})
    assert mirror.open(new_request(3, 5, 6)) == [BlockRun(1, 0, 1), BlockRun(0, 1, 1)]
    assert mirror.assign([NewBlocks(3, (6, 7))]) == [0]


@pytest.mark.parametrize(
    ("asked", "full"),
    [
        (new_request(2, 9), {0: 128}),
        (new_request(2, 6), {0: 128}),
        (new_request(2, 5), {0: BLOCK_TOKENS - 1}),
        (NewRequest(2, GREEDY, 9, (5,)), {0: 8}),
    ],
)
def test_block_mirror_rejects_unknown_misplaced_or_partial_prefix_hits(
    asked: NewRequest, full: dict[int, int]
) -> None:
    mirror = BlockMirror()
    mirror.open(new_request(1))
    mirror.assign([NewBlocks(1, (5, 6))])
    with pytest.raises(MirrorError):
        mirror.check([asked], full)


def test_block_mirror_rejects_hits_on_blocks_of_discarded_request() -> None:
    mirror = BlockMirror()
    mirror.open(new_request(1))
    mirror.assign([NewBlocks(1, (5,))])
    mirror.discard(1)
    assert mirror.num_segments == 0
    with pytest.raises(MirrorError):
        mirror.check([new_request(2, 5)], {0: 64})


def test_huge_block_pool_is_lazy_and_allocates_lowest_ids_first() -> None:
    pool = BlockPool(1 << 40)
    pool.allocate(5)
    pool.release([1, 3, 0])
    assert pool.allocate(4) == [0, 1, 3, 5]


def test_shrinking_pool_keeps_referenced_and_most_recently_used_blocks() -> None:
    pool = BlockPool(7)
    for block in pool.allocate(7):
        pool.register(block, bytes([block]))
    for block in (0, 6, 2, 5):
        pool.release([block])
    assert pool.resize(4, max_moves=9) == {4: 0, 5: 2}
    assert [pool.block_of(bytes([block])) for block in range(7)] == [None, 1, None, 3, 0, 2, None]
    assert pool.resize(3, immovable={3}, max_moves=9) == {}
    assert (pool.excess_blocks, pool.num_free, pool.num_cached) == ({3}, 1, 2)
    pool.resize(6)
    assert pool.allocate(pool.num_free) == [2, 4, 5]
