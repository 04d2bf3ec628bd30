"""A stored response reaches another node whole, and only for its owner."""

import random
from unittest.mock import AsyncMock

import pytest
import trio
from trio.testing import MockClock

from pxd.admin.operations.response_exchange import PIECE_BYTES, ResponseExchange
from tests.serving.views import view
from tests.support.memory_network import MemoryHub

ITEMS = [b"first", random.Random(0).randbytes(5 * PIECE_BYTES + 1), b"last"]


@pytest.fixture
async def hub() -> MemoryHub:
    return MemoryHub()


@pytest.fixture
async def asker(nursery: trio.Nursery, hub: MemoryHub) -> ResponseExchange:
    """Node a. Node b has a response of laura's, and c an item."""
    stores = {"a": {}, "b": {("laura", "resp_1"): ITEMS}, "c": {("laura", "msg_2_0"): [b"item"]}}
    members: dict = {}
    exchanges = {}
    for name, store in stores.items():
        network = hub.network(name)
        exchanges[name] = ResponseExchange(network, view(name, members))
        exchanges[name].find_items = lambda *key, store=store: store.get(key)
        await nursery.start(network.run)
    return exchanges["a"]


async def test_items_larger_than_a_message_arrive_from_several_nodes(
    asker: ResponseExchange,
) -> None:
    reserve = AsyncMock()
    fetched = await asker.fetch("laura", ["resp_1", "msg_2_0", "x" * 999, "\ud800"], reserve)
    assert fetched == {"resp_1": ITEMS, "msg_2_0": [b"item"]}
    reserve.assert_awaited_once_with(sum(map(len, ITEMS)) + len(b"item"))


@pytest.mark.parametrize("owner", ["", "mallory"])
async def test_other_owner_gets_nothing(asker: ResponseExchange, owner: str) -> None:
    assert await asker.fetch(owner, ["resp_1", "msg_2_0"], AsyncMock()) == {}


async def test_unreachable_node_costs_only_its_own_items(
    asker: ResponseExchange, hub: MemoryHub, clock: MockClock
) -> None:
    hub.cut("b")
    assert await asker.fetch("laura", ["resp_1", "msg_2_0"], AsyncMock()) == {"msg_2_0": [b"item"]}
