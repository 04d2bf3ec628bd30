"""Cancels a request on every node when its client disconnects or this node shuts down."""

from collections.abc import Awaitable, Callable

import trio
from starlette.types import Receive

from pxd.serving.operations.leave import ActiveRequests
from pxd.serving.requests.generation import (
    RequestError,
)


async def while_connected(
    clients: ActiveRequests,
    receive: Receive,
    work: Callable[[], Awaitable[None]],
    writing: trio.Lock | None = None,
) -> bool:
    """Run `work` until it ends or the client is gone; say whether it ended.

    The request's body must have been read. Raises the `RequestError` that `work` raises, or one
    that says that this node leaves; `work` holds `writing` while it must not be cut off for that.
    """
    writing = writing or trio.Lock()
    failure: RequestError | None = None
    ended = False
    with clients.request():
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                while (await receive())["type"] != "http.disconnect":
                    pass
                nursery.cancel_scope.cancel()

            async def part() -> None:
                nonlocal failure
                over = await clients.wait_over()
                async with writing:
                    failure = over
                    nursery.cancel_scope.cancel()

            nursery.start_soon(watch)
            nursery.start_soon(part)
            try:
                await work()
            except RequestError as error:
                failure = error
            ended = True
            nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    return ended
