"""Defines the bounded scalar types of messages and stored files, which may be hostile."""

from typing import Annotated

import msgspec

from pxd.units import MAX_LAYERS

DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""All exceptions that msgspec's decoders raise for invalid bytes. `DecodeError` alone does not
cover strings that are not UTF-8 and values that are nested too deeply."""
MAX_COUNT = (1 << 48) - 1
"""The max `Count`."""

_MAX_CLOCK_SKEW_S = 86400.0


def max_count(now: float) -> int:
    """Return the max count that this node accepts from others at the Unix time `now`.

    It is the number of milliseconds from 1970 to one day from now. It limits counters that every
    member may raise, such as key generations, so that a malicious member cannot use them up: a
    change every millisecond remains possible. Clocks matter only if there is such a member.
    """
    return max(0, min(MAX_COUNT - 1, int((now + _MAX_CLOCK_SKEW_S) * 1000)))


Count = Annotated[int, msgspec.Meta(ge=0, le=MAX_COUNT)]
Seed = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
TokenId = Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)]
MAX_NAME = 512
Name = Annotated[str, msgspec.Meta(max_length=MAX_NAME)]
Identifier = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
MAX_REASON = 2000
MachineName = Annotated[str, msgspec.Meta(max_length=64)]
Reason = Annotated[str, msgspec.Meta(max_length=MAX_REASON)]
Priority = Annotated[int, msgspec.Meta(ge=-10, le=10)]
"""Lower values go first."""
BACKGROUND_PRIORITY = 100
"""Is added to the priority of a background request; see `pxd.scheduler.background`."""
MIN_BACKGROUND_PRIORITY = BACKGROUND_PRIORITY - 10
SchedulingPriority = Annotated[int, msgspec.Meta(ge=-10, le=BACKGROUND_PRIORITY + 10)]

MAX_DEVICES = 17
"""The max devices of a node: 16 GPUs and a CPU."""
DeviceIndex = Annotated[int, msgspec.Meta(ge=0, lt=MAX_DEVICES)]
"""One of a node's devices. A pipeline has at most one stage on each."""

MAX_TIMEOUT_S = 24 * 3600.0
Timeout = Annotated[float, msgspec.Meta(gt=0, le=MAX_TIMEOUT_S)]
MAX_CONTEXT = 1 << 20
"""The max tokens of a request, so that its `History` fits in a header."""


Measure = Annotated[float, msgspec.Meta(ge=0, le=1e15)]
Timestamp = Annotated[float, msgspec.Meta(ge=0, le=1e11)]
"""Seconds since the epoch, in a year that dates can have."""
Bytes = Count
Tokens = Annotated[int, msgspec.Meta(ge=0, le=1 << 40)]
Layer = Annotated[int, msgspec.Meta(ge=0, lt=MAX_LAYERS)]
