"""Fetches stored responses of the Responses API from the member that has them.

A response stays in the memory of the node that answered it. Another node first asks all members
which of the *names* (ids of responses and of items) they have, and then reads the items in pieces.
`owner` is the id of the client's API key. The node that has a response gives it out only for that
owner, exactly as it does to its own clients.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Annotated

import msgspec
import trio

from pxd.bounds import Count
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.serving.cluster_state.view import Cluster

log = logging.getLogger(__name__)

LOCATE_TIMEOUT_S = 5.0
DOWNLOAD_TIMEOUT_S = 120.0
"""For all items of one request. The largest conversation needs 3 Mbit/s for that."""
PIECE_BYTES = 1 << 20
MAX_FETCH_BYTES = 64 << 20
"""More than a request may refer to, and than a member stores."""
MAX_NAME = 128
"""Longer than any id that pxd gives."""
MAX_NAMES = 8193
"""A previous response, and a reference for each item of the longest input."""
MAX_ITEMS = 1 << 16
"""The most items that a node lists for one query."""

StoredItems = dict[str, list[bytes]]
"""The JSON of all items that a name stands for, by name."""
FindItems = Callable[[str, str], list[bytes] | None]
"""Takes an owner and a name. Returns None if the owner has nothing of that name."""

_Name = Annotated[str, msgspec.Meta(max_length=MAX_NAME)]
ItemSizes = dict[_Name, tuple[Count, ...]]
"""The bytes of each item, by name."""


class ItemQuery(msgspec.Struct, frozen=True):
    owner: Annotated[str, msgspec.Meta(max_length=32)]
    names: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=MAX_NAMES)]
    offset: Count = 0
    """Where to read, in the concatenation of all their items."""


LOCATE_ITEMS: Method[ItemQuery, ItemSizes] = Method("responses.locate", ItemQuery, ItemSizes)
READ_ITEMS: Method[ItemQuery, bytes] = Method("responses.read", ItemQuery, bytes)


class ResponseExchange:
    """The API sets `find_items`, which looks into this node's own store."""

    def __init__(self, network: Network, cluster: Cluster) -> None:
        self.find_items: FindItems = lambda _owner, _name: None
        self._network = network
        self._cluster = cluster
        network.serve(LOCATE_ITEMS, self._serve_locate)
        network.serve(READ_ITEMS, self._serve_read)

    async def fetch(
        self, owner: str, names: Sequence[str], reserve: Callable[[int], Awaitable[None]]
    ) -> StoredItems:
        """Return those of the names that other members have and send in time.

        `reserve` is first awaited with the bytes of all these items, and may raise to refuse them.
        """
        wanted = tuple(
            name for name in dict.fromkeys(names) if name.isascii() and len(name) <= MAX_NAME
        )
        located = await self._locate(ItemQuery(owner, wanted))
        num_bytes = sum(sum(map(sum, sizes.values())) for sizes in located.values())
        if num_bytes > MAX_FETCH_BYTES:
            return {}
        await reserve(num_bytes)
        fetched: StoredItems = {}
        with trio.move_on_after(DOWNLOAD_TIMEOUT_S):
            for peer, sizes in located.items():
                try:
                    fetched |= await self._download(peer, owner, sizes)
                except NetworkError as error:
                    log.warning("cannot get a stored response from %s: %s", peer, error)
        return fetched

    async def _locate(self, query: ItemQuery) -> dict[str, ItemSizes]:
        """Return what to read from each member, by peer id."""
        located: dict[str, ItemSizes] = {}
        remaining = set(query.names)

        async def ask(peer: str) -> None:
            try:
                sizes = await self._network.call(
                    peer, LOCATE_ITEMS, query, timeout=LOCATE_TIMEOUT_S
                )
            except NetworkError as error:
                log.debug("cannot ask %s for a stored response: %s", peer, error)
                return
            if new := {name: sizes[name] for name in sizes if name in remaining}:
                located[peer] = new
                remaining.difference_update(new)
            if not remaining:
                nursery.cancel_scope.cancel()  # A silent member need not hold up the request.

        async with trio.open_nursery() as nursery:
            for record in self._cluster.live_records():
                if record.id != self._cluster.me:
                    nursery.start_soon(ask, record.id)
        return located

    async def _download(self, peer: str, owner: str, sizes: ItemSizes) -> StoredItems:
        """Read the items of these names. Raises `NetworkError`."""
        bounds = list(accumulate((size for name in sizes for size in sizes[name]), initial=0))
        data = bytearray()
        while len(data) < bounds[-1]:
            query = ItemQuery(owner, tuple(sizes), len(data))
            piece = await self._network.call(peer, READ_ITEMS, query, timeout=DOWNLOAD_TIMEOUT_S)
            if not piece:
                raise CallFailed("bad-response", "it has sent less than it announced")
            data += piece
        items = (bytes(data[start:end]) for start, end in pairwise(bounds))
        return {name: [next(items) for _ in sizes[name]] for name in sizes}

    def _iter_stored(self, query: ItemQuery) -> Iterator[tuple[str, list[bytes]]]:
        """Yield the names that this node has, with their items, up to `MAX_ITEMS`."""
        num_items = 0
        for name in query.names:
            if (items := self.find_items(query.owner, name)) is not None:
                num_items += len(items)
                if num_items > MAX_ITEMS:
                    return
                yield name, items

    async def _serve_locate(self, _peer: str, query: ItemQuery) -> ItemSizes:
        return {name: tuple(map(len, items)) for name, items in self._iter_stored(query)}

    async def _serve_read(self, _peer: str, query: ItemQuery) -> bytes:
        stored = list(self._iter_stored(query))
        if len(stored) < len(query.names):
            raise CallFailed("evicted", "it no longer has the response")
        piece = bytearray()
        offset = query.offset
        for _, items in stored:
            for item in items:
                piece += item[offset : offset + PIECE_BYTES - len(piece)]
                offset = max(0, offset - len(item))
        return bytes(piece)
