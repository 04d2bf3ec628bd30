"""Defines the messages between the daemon and the worker process that merges a LoRA adapter.

    daemon -> worker   MergeJob
    worker -> daemon   ResourceRequest, once it has read the adapter
    daemon -> worker   ResourceGrant, once disk and memory are reserved
    worker -> daemon   MergeProgress, repeatedly
    worker -> daemon   MergeDone, once all files are written

The worker may send `MergeFailed` instead of any of its messages.
"""

import sys
from typing import Annotated

import msgspec

from pxd.bounds import Count

# -P keeps the daemon's working directory out of the module search path.
WORKER_COMMAND = (sys.executable, "-P", "-m", "pxd.backends.merge_worker")
MAX_ERROR_LENGTH = 1000


class MergeJob(msgspec.Struct, frozen=True, tag=True):
    """The paths for one merge. `output_dir` must be new or empty."""

    model_dir: str
    output_dir: str
    adapter_dir: str


class ResourceGrant(msgspec.Struct, frozen=True, tag=True):
    num_threads: int


class ResourceRequest(msgspec.Struct, frozen=True, tag=True):
    """What the merge needs. `memory_bytes` does not include the threads' working memory."""

    disk_bytes: Count
    memory_bytes: Count


class MergeProgress(msgspec.Struct, frozen=True, tag=True):
    fraction: Annotated[float, msgspec.Meta(ge=0, le=1)]


class MergeDone(msgspec.Struct, frozen=True, tag=True):
    pass


class MergeFailed(msgspec.Struct, frozen=True, tag=True):
    reason: Annotated[str, msgspec.Meta(max_length=MAX_ERROR_LENGTH)]


daemon_message_decoder = msgspec.msgpack.Decoder(MergeJob | ResourceGrant)
worker_message_decoder = msgspec.msgpack.Decoder(
    ResourceRequest | MergeProgress | MergeDone | MergeFailed
)
