"""Tables of blocks, as a stage keeps them that stores KV by block number."""

from collections.abc import Sequence

import pytest

from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import NewBlocks, NewRequest
from pxd.worker.kv_cache.block_tables import BlockTables, TableError


def new_request(request: int, hits: Sequence[int] = (), cached: int | None = None) -> NewRequest:
    positions = len(hits) * BLOCK_TOKENS if cached is None else cached
    return NewRequest(request, SamplingParams(), num_cached_tokens=positions, hits=tuple(hits))


def begun(tables: BlockTables, request: int, blocks: Sequence[int], length: int) -> None:
    tables.open([new_request(request)], [NewBlocks(request, tuple(blocks))])
    tables.mark_written(request, 0, length)


def test_table_keeps_allocation_order_and_release_caches_written_blocks() -> None:
    tables = BlockTables(8)
    tables.open([new_request(1)], [NewBlocks(1, (5, 2)), NewBlocks(9, (3,))])
    tables.open([], [NewBlocks(1, (7,))])
    assert list(tables.table(1)) == [5, 2, 7]
    tables.mark_written(1, 0, BLOCK_TOKENS + 1)
    assert (tables.num_used, tables.num_cached) == (3, 0)
    tables.release([1, 4])
    # Nothing has been written to the third.
    assert (tables.num_used, tables.num_cached) == (0, 2)


def test_open_copies_prefix_hit_block_only_if_assigned_a_different_block() -> None:
    tables = BlockTables(8)
    begun(tables, 1, [4, 6], 2 * BLOCK_TOKENS)
    tables.release([1])
    given = new_request(2, [4, 6]), NewBlocks(2, (4, 1, 0))
    tables.check([given[0]], [given[1]], {2: 2 * BLOCK_TOKENS + 1})
    assert tables.open([given[0]], [given[1]]) == [(6, 1)]
    # The copy is a block of the prefix now, as good as the one it was made from.
    tables.check([new_request(3, [4, 1])], [NewBlocks(3, (2, 3))], {3: 2 * BLOCK_TOKENS})


@pytest.mark.parametrize(
    ("hits", "cached", "words"),
    [
        ([6, 4], None, "block 6 does not hold block 0"),
        ([4, 6, 3], None, "block 3 does not hold block 2"),
        ([4, 6, 5], None, "block 5 does not hold block 2"),
        ([4, 6], BLOCK_TOKENS, "2 blocks for 64 positions"),
    ],
)
def test_check_rejects_misordered_unwritten_or_miscounted_prefix_hits(
    hits: list[int], cached: int | None, words: str
) -> None:
    tables = BlockTables(8)
    # Of block 5 one position is missing.
    begun(tables, 1, [4, 6, 5], 3 * BLOCK_TOKENS - 1)
    with pytest.raises(TableError, match=words):
        tables.check([new_request(2, hits, cached)], [NewBlocks(2, (0, 1, 2))], {})


def test_check_rejects_hits_on_reassigned_discarded_or_cleared_blocks() -> None:
    tables = BlockTables(8)
    begun(tables, 1, [4], BLOCK_TOKENS)
    tables.release([1])
    tables.open([new_request(2)], [NewBlocks(2, (4,))])
    with pytest.raises(TableError, match="block 4"):
        tables.check([new_request(3, [4])], [NewBlocks(3, (0,))], {})
    begun(tables, 5, [6], BLOCK_TOKENS)
    tables.discard(5)
    with pytest.raises(TableError, match="block 6"):
        tables.check([new_request(3, [6])], [NewBlocks(3, (0,))], {})
    begun(tables, 7, [1], BLOCK_TOKENS)
    tables.clear()
    with pytest.raises(TableError, match="block 1"):
        tables.check([new_request(3, [1])], [NewBlocks(3, (0,))], {})


def test_check_rejects_a_hit_on_a_rolled_back_block() -> None:
    tables = BlockTables(8)
    begun(tables, 1, [4], BLOCK_TOKENS)
    tables.mark_written(1, BLOCK_TOKENS - 4, BLOCK_TOKENS - 2)
    with pytest.raises(TableError, match="block 4"):
        tables.check([new_request(3, [4])], [NewBlocks(3, (0,))], {})


def test_check_rejects_too_few_or_out_of_range_blocks() -> None:
    tables = BlockTables(4)
    tables.check([new_request(1)], [NewBlocks(1, (3,))], {1: BLOCK_TOKENS})
    with pytest.raises(TableError, match="has too few blocks for 65 positions"):
        tables.check([new_request(1)], [NewBlocks(1, (3,))], {1: BLOCK_TOKENS + 1})
    with pytest.raises(TableError, match="no block 4: this stage has 4"):
        tables.check([new_request(1)], [NewBlocks(1, (3, 4))], {1: BLOCK_TOKENS})
    begun(tables, 2, [0], 5)
    tables.check([], [NewBlocks(2, (1,))], {2: 2 * BLOCK_TOKENS})


def test_owners_and_is_full_track_writes_release_and_discard() -> None:
    tables = BlockTables(8)
    begun(tables, 1, [4, 6], BLOCK_TOKENS + 1)
    begun(tables, 2, [3], BLOCK_TOKENS)
    assert tables.owners([6, 3, 0]) == [(1, 1), (2, 0), (None, 0)]
    assert [block for block in range(8) if tables.is_full(block)] == [3, 4]
    tables.release([1])
    tables.discard(2)
    assert tables.owners([4, 3]) == [(None, 0), (None, 0)]
    assert [block for block in range(8) if tables.is_full(block)] == [4]
