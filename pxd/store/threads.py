"""Runs blocking calls for the model services."""

from collections.abc import Callable

import trio


async def in_thread[ResultT](call: Callable[..., ResultT], *arguments: object) -> ResultT:
    """Run a call in a thread. If the caller is cancelled, the thread is abandoned and runs on, so a
    download that hangs delays neither shutdown nor a newer plan."""
    # Threads that hang must not use up the limiter that the rest of the daemon shares.
    limiter = trio.CapacityLimiter(1)
    return await trio.to_thread.run_sync(call, *arguments, abandon_on_cancel=True, limiter=limiter)
