"""Defines the frames between a daemon and the process that makes a copy of a model.

The daemon sends a `CopyJob`. The process checks its files, says what it `Needs`, and waits for its
`Threads`. Then it reports `Progress` and exits with 0. At any time it may send `Failed` instead.
"""

import sys
from typing import Annotated

import msgspec

from pxd.wire import Count

# -P keeps the daemon's working directory out of the module search path.
COMMAND = (sys.executable, "-P", "-m", "pxd.executors.worker.copy_worker")
MAX_FAILURE = 1000


class CopyJob(msgspec.Struct, frozen=True, tag=True):
    """Merge `adapter` into the model in `source`, and write it to the new directory `target`."""

    source: str
    target: str
    adapter: str


class Threads(msgspec.Struct, frozen=True, tag=True):
    count: int


class Needs(msgspec.Struct, frozen=True, tag=True):
    """The bytes that the copy needs: on disk, and in memory besides what the threads take."""

    disk: Count
    memory: Count


class Progress(msgspec.Struct, frozen=True, tag=True):
    done: Annotated[float, msgspec.Meta(ge=0, le=1)]


class Failed(msgspec.Struct, frozen=True, tag=True):
    reason: Annotated[str, msgspec.Meta(max_length=MAX_FAILURE)]


order_decoder = msgspec.msgpack.Decoder(CopyJob | Threads)
report_decoder = msgspec.msgpack.Decoder(Needs | Progress | Failed)
