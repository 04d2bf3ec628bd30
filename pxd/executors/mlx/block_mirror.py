"""Maps the head's KV block numbers to storage on stages that keep each request's KV in one piece.

The head names blocks; this module tracks which piece of KV holds each one. A piece belongs to one
request and holds block i of its table at positions [i * BLOCK_TOKENS, (i + 1) * BLOCK_TOKENS). It
outlives the request until the head has granted all of its blocks to others.
"""

from collections.abc import Iterable, Mapping

import msgspec

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.wire import NewBlocks, NewRequest


class MirrorError(Exception):
    """The head contradicts its earlier messages; nothing has been changed."""


class Run(msgspec.Struct, frozen=True):
    """Consecutive blocks [`first`, `first` + `count`) of piece `piece`."""

    piece: int
    first: int
    count: int


class _Piece:
    __slots__ = ("blocks", "live", "open")

    def __init__(self) -> None:
        self.blocks: list[int] = []
        self.live = 0
        self.open = True


class BlockMirror:
    """Every opening gets a new piece number, even if the request was open before.

    For each step, call `release`, then `check`, `open` for each opening, and `allocation`.
    """

    def __init__(self) -> None:
        self._pieces: dict[int, _Piece] = {}
        self._of_request: dict[int, int] = {}
        self._where: dict[int, tuple[int, int]] = {}
        self._next = 0

    @property
    def pieces(self) -> int:
        return len(self._pieces)

    def piece_of(self, request: int) -> int:
        return self._of_request[request]

    def place_of(self, block: int) -> tuple[int, int] | None:
        """The piece that holds a block, and the block's number in it."""
        return self._where.get(block)

    def blocks_kept(self, piece: int) -> int:
        """How many leading blocks a piece must keep; the storage after them may be freed."""
        blocks = self._pieces[piece].blocks
        for place in reversed(range(len(blocks))):
            if self._where.get(blocks[place]) == (piece, place):
                return place + 1
        return 0

    def check(self, new_requests: Iterable[NewRequest], lengths: Mapping[int, int]) -> None:
        """Raises `MirrorError` if a hit is missing. `lengths` counts each piece's positions."""
        for new_request in new_requests:
            if new_request.cached != len(new_request.hits) * BLOCK_TOKENS:
                raise MirrorError(
                    f"{len(new_request.hits)} blocks for {new_request.cached} positions"
                )
            for place, block in enumerate(new_request.hits):
                piece, at = self._where.get(block, (-1, -1))
                if at != place or lengths.get(piece, 0) < (place + 1) * BLOCK_TOKENS:
                    raise MirrorError(f"block {block} does not hold block {place} of a prefix")

    def open(self, new_request: NewRequest) -> list[Run]:
        """Start a request's piece; returns the runs to copy to its beginning."""
        runs: list[Run] = []
        for place, block in enumerate(new_request.hits):
            piece, _ = self._where[block]
            if runs and runs[-1].piece == piece:
                runs[-1] = Run(piece, runs[-1].first, runs[-1].count + 1)
            else:
                runs.append(Run(piece, place, 1))
        self._pieces[self._next] = _Piece()
        self._of_request[new_request.request] = self._next
        self._next += 1
        return runs

    def allocation(self, new_blocks: Iterable[NewBlocks]) -> list[int]:
        """Assign blocks to their requests' pieces; returns pieces that are now empty."""
        emptied = []
        for allocation in new_blocks:
            number = self._of_request.get(allocation.request)
            if number is None:
                continue
            piece = self._pieces[number]
            for block in allocation.blocks:
                emptied += self._take_away(block)
                self._where[block] = number, len(piece.blocks)
                piece.blocks.append(block)
                piece.live += 1
        return emptied

    def release(self, requests: Iterable[int]) -> list[int]:
        """End requests; returns pieces that are now empty. Unknown requests are ignored."""
        emptied = []
        for request in requests:
            number = self._of_request.pop(request, None)
            if number is not None:
                self._pieces[number].open = False
                emptied += self._drop_if_empty(number)
        return emptied

    def lose(self, request: int) -> None:
        """Forget a request's piece, whose content is lost."""
        number = self._of_request.pop(request)
        for place, block in enumerate(self._pieces.pop(number).blocks):
            if self._where.get(block) == (number, place):
                del self._where[block]

    def _take_away(self, block: int) -> list[int]:
        number, _ = self._where.pop(block, (-1, -1))
        if number not in self._pieces:
            return []
        self._pieces[number].live -= 1
        return self._drop_if_empty(number)

    def _drop_if_empty(self, number: int) -> list[int]:
        piece = self._pieces[number]
        if piece.open or piece.live:
            return []
        del self._pieces[number]
        return [number]
