"""What pxd's own clients must know about the inference routes, beyond the public APIs."""

from typing import Literal

BACKGROUND_HEADER = "x-pxd-background"
"""With the value 1, a request yields to all others; see `pxd.scheduler.background`."""
MAX_BODY = 64 << 20
"""The maximum bytes of a body, including images."""
MAX_TEXT_BYTES = 16 << 20
"""The maximum raw size of a body, not counting images."""

RENEWAL_HEADER = "x-pxd-budget-renews-in"
"""The seconds until a key that has spent its budget may go on."""

CAUSE_HEADER = "x-pxd-cause"
"""Every error response has its `ErrorCause` in this header."""
ErrorCause = Literal["request", "model", "temporary", "permanent", "unknown"]
"""Who has to act on an error.

- `request`: the request itself is the cause, and no state of the cluster would help it.
- `model`: the name of its model means nothing here, or is not for its key. Only the client knows
  whether that is a typing error, or the model has gone.
- `temporary`: a state of the cluster that passes, such as a sleeping machine or a quarantine.
- `permanent`: a state that stays until a person changes it.
- `unknown`: it may be the request or a machine.
"""


def infer_cause(status: int) -> ErrorCause:
    """Return the cause of an error about which only its HTTP status is known."""
    if status in (408, 429, 503):
        return "temporary"
    if status >= 500:
        return "unknown"
    if status in (403, 404):
        return "model"
    return "permanent" if status in (401, 402, 405) else "request"
