"""A node fetches the layers for which it stands by."""

from unittest.mock import AsyncMock

import trio
from trio.testing import MockClock

from pxd.models.errors import ModelError
from pxd.serving.model_manager.standby import RETRY_S, prefetch_standby_layers
from tests.control.leader import Leader, Models, description


async def test_it_fetches_once_the_model_serves_and_retries_until_that_is_declined(
    nursery: trio.Nursery, clock: MockClock
) -> None:
    leader = Leader(Models(description), a=16, b=32)
    source = AsyncMock()
    source.fetch_verified.side_effect = ModelError("the disk is full")
    nursery.start_soon(prefetch_standby_layers, leader.view, source)
    await leader.run_for(10)
    source.fetch_verified.assert_not_called()

    leader.obey()
    await leader.run_for(RETRY_S + 10)
    assert [call.args[:4] for call in source.fetch_verified.call_args_list] == [
        ("sums", "f", 0, 6)
    ] * 2

    leader.ask(replicas=1)
    await leader.run_for(3 * RETRY_S)
    assert source.fetch_verified.call_count == 2
