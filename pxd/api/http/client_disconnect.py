"""Cancels a request on every node when its client disconnects or this node shuts down."""

from collections.abc import Awaitable, Callable

import trio
from starlette.types import Receive

from pxd.admin.operations.leave import ActiveRequests
from pxd.serving.requests.generation import (
    RequestError,
)


async def run_while_connected(
    clients: ActiveRequests,
    receive: Receive,
    work: Callable[[], Awaitable[None]],
    write_lock: trio.Lock | None = None,
) -> bool:
    """Run `work` until it ends or the client disconnects. Return whether `work` ended.

    Args:
        receive: Is watched for the disconnect, so the request's body must have been read.
        write_lock: A lock that `work` holds while a shutdown must not interrupt it.

    Raises:
        RequestError: `work` raised it, or this node is leaving the cluster.
    """
    write_lock = write_lock or trio.Lock()
    failure: RequestError | None = None
    has_finished = False
    with clients.request():
        async with trio.open_nursery() as nursery:

            async def cancel_on_disconnect() -> None:
                while (await receive())["type"] != "http.disconnect":
                    pass
                nursery.cancel_scope.cancel()

            async def cancel_on_shutdown() -> None:
                nonlocal failure
                shutdown_error = await clients.wait_for_abort()
                async with write_lock:
                    failure = shutdown_error
                    nursery.cancel_scope.cancel()

            nursery.start_soon(cancel_on_disconnect)
            nursery.start_soon(cancel_on_shutdown)
            try:
                await work()
            except RequestError as error:
                # Raised below, because the nursery would wrap it in an exception group.
                failure = error
            has_finished = True
            nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    return has_finished
