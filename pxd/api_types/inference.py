"""What pxd's own clients must know about the inference routes, beyond the public APIs."""

BACKGROUND_HEADER = "x-pxd-background"
"""With the value 1, a request yields to all others; see `pxd.scheduler.background`."""
MAX_BODY = 64 << 20
"""The maximum bytes of a body, including images."""
MAX_TEXT_BYTES = 16 << 20
"""The maximum raw size of a body, not counting images."""
