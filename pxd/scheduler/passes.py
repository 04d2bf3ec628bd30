"""Decides which rows of a step share a forward pass, on an engine that attends across its rows.

llama.cpp gives each request a list of its own KV cells only if all rows of a pass are equally long.
Otherwise, every token attends over the contexts of all of them, and a mask hides what is not its
own (`llama_kv_cache::get_n_kv_slices`). A pass of its own spares a row that work, and costs the
overhead of `PassCost`.

So on a CPU, where passes are cheap, a chunk runs apart from the decodes. On a GPU, a short chat
still shares the pass of an agent's chunk.
"""

from collections.abc import Sequence

from pxd.scheduler.chunk_size import PassCost
from pxd.wire import Row


class SharedPass:
    """Consecutive rows that run together."""

    def __init__(self, cost: PassCost, rows: Sequence[Row] = ()) -> None:
        self._cost = cost
        self._lengths: set[int] = set()
        self.num_tokens = 0
        self._num_cells = 0
        self._num_own_pairs = 0  # of a token and a cell of the same request
        for row in rows:
            self.add(row)

    def add(self, row: Row) -> None:
        num_cells = row.position + row.num_tokens
        self._lengths.add(row.num_tokens)
        self.num_tokens += row.num_tokens
        self._num_cells += num_cells
        self._num_own_pairs += row.num_tokens * num_cells

    def is_cheaper_for(self, row: Row) -> bool:
        """Whether adding `row` costs less than another pass would."""
        if self._lengths <= {row.num_tokens}:
            return True
        num_masked_pairs = row.num_tokens * self._num_cells
        num_masked_pairs += self.num_tokens * (row.position + row.num_tokens)
        if len(self._lengths) == 1:
            # The rows that are here already would lose their own lists too.
            num_masked_pairs += self.num_tokens * self._num_cells - self._num_own_pairs
        return num_masked_pairs / self._cost.doubling_context < self._cost.overhead


def find_pass_starts(rows: Sequence[Row], cost: PassCost) -> tuple[int, ...]:
    """Return the indices of the rows that should not share the pass of the row before them."""
    starts = []
    current = SharedPass(cost)
    for index, row in enumerate(rows):
        if not current.is_cheaper_for(row):
            starts.append(index)
            current = SharedPass(cost)
        current.add(row)
    return tuple(starts)
