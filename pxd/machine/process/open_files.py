"""Raises the limit on open files, and divides it among the kinds of connections."""

import resource

TARGET_LIMIT = 65536
MACOS_MAX = 10240
"""The maximum that macOS accepts if the hard limit is infinite (OPEN_MAX)."""

RESERVED_DESCRIPTORS = 96
"""Descriptors set aside for the daemon itself: libraries, state, executors, listening sockets."""
MIN_CONNECTIONS = 8
"""Each kind gets this many connections, however low the limit is."""
ALL_CONNECTIONS = 5120
"""The sum of the connection limits for HTTP, libp2p and data channels."""


def raise_limit() -> None:
    """Raise the soft limit, which many systems keep low for old programs, towards the hard one.

    Child processes inherit it.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # Stop at the first limit that the system accepts.
    for limit in (TARGET_LIMIT, MACOS_MAX):
        wanted = limit if hard == resource.RLIM_INFINITY else min(limit, hard)
        if soft == resource.RLIM_INFINITY or soft >= wanted:
            return
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (OSError, ValueError):
            continue
        return


def scale_connection_limit(maximum: int) -> int:
    """Return how many connections of one kind are allowed, at most `maximum`.

    HTTP, libp2p and data channels share the unreserved descriptors in proportion to their maxima.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return maximum
    share = (soft - RESERVED_DESCRIPTORS) * maximum // ALL_CONNECTIONS
    return min(maximum, max(MIN_CONNECTIONS, share))
