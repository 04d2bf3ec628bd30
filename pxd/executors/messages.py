"""Defines the frames between the daemon and a worker process, in the framing of `pxd.wire`.

The daemon sends commands. The worker runs them strictly in order and sends exactly one reply to
each, with these exceptions:

- `SkipTo` has no reply.
- `LoadProgress` and `Suspects` may come before the reply to `Load`.
- `CopyDone`, `Drafted` and `OffloadedBlocks` may come at any time.
- `EncodeImageInputs` runs beside later commands, so its reply may come at any time, too.

The first command that names a model confines the worker to that model's files.
"""

from typing import Annotated

import msgspec

from pxd.bounds import Count, Identifier, Reason
from pxd.cluster.records import Device
from pxd.executors.protocol import (
    CacheSize,
    CacheTarget,
    LoadSpec,
    MemoryReport,
    ModelDescription,
    StageInfo,
)
from pxd.model_options import DEFAULT_VARIANT, ModelVariant
from pxd.wire import (
    CopyDone,
    Drafted,
    ImageDigest,
    Nack,
    OffloadedBlocks,
    Sampled,
    SizedHeader,
    Step,
)


class Load(msgspec.Struct, frozen=True, tag="load"):
    spec: LoadSpec


class SkipTo(msgspec.Struct, frozen=True, tag="skip-to"):
    """Sets the first layer that later steps run. A worker that cannot do so exits."""

    layer: int


class Rebuild(msgspec.Struct, frozen=True, tag="rebuild"):
    """Replace the KV cache with an empty one; see `Engine.rebuild`. The reply is `Loaded`."""

    target: CacheTarget


class Resize(msgspec.Struct, frozen=True, tag="resize"):
    """Fit the KV cache to a new budget; see `Engine.resize`."""

    kv_bytes: Count
    attention_bytes: Count = 0


class ReadMemory(msgspec.Struct, frozen=True, tag="read-memory"):
    pass


class Check(msgspec.Struct, frozen=True, tag="check"):
    """Run a health check. A worker that fails it runs no more steps."""


class Describe(msgspec.Struct, frozen=True, tag="describe"):
    path: str
    offload_directory: str = ""
    """Where a later `Load` may offload. It is needed now, because the sandbox cannot be widened."""
    variant: ModelVariant = DEFAULT_VARIANT
    outcomes: dict[str, bytes] | None = None
    """Cached trials from describing another variant (`checks/cached_results.py`). None turns
    caching off."""


class Measure(msgspec.Struct, frozen=True, tag="measure"):
    pass


class ReadGpuMemory(msgspec.Struct, frozen=True, tag="read-gpu-memory"):
    pass


class EncodeImageInputs(SizedHeader, frozen=True, tag="encode-image", kw_only=True):
    """Encode the `ImageInputs` in the body, which is msgpack, and store the result as `key`. First
    drop all encodings but those to `keep`."""

    key: ImageDigest
    keep: tuple[ImageDigest, ...]


class ImageEncoded(msgspec.Struct, frozen=True, tag="image-encoded"):
    nbytes: Count = 0
    reused: bool = False  # the worker still had it
    failure: Reason = ""


class LoadProgress(msgspec.Struct, frozen=True, tag="progress"):
    done: Annotated[float, msgspec.Meta(ge=0, le=1)]


class Suspects(msgspec.Struct, frozen=True, tag="suspects"):
    """The fast paths to leave out if the load fails now.

    With `by_trial`, their validation is running or has failed. Otherwise they are all those in use.
    """

    paths: Annotated[tuple[Identifier, ...], msgspec.Meta(max_length=16)] = ()
    by_trial: bool = False


class Loaded(msgspec.Struct, frozen=True, tag="loaded"):
    info: StageInfo


class Resized(msgspec.Struct, frozen=True, tag="resized"):
    cache: CacheSize


class Memory(msgspec.Struct, frozen=True, tag="memory"):
    report: MemoryReport


class Checked(msgspec.Struct, frozen=True, tag="checked"):
    fault: Reason = ""
    damaged_blocks: Count = 0
    """KV blocks that were found damaged in the offloading file since the last check."""
    has_raised: bool = False
    """Whether the fault is an error of the engine, rather than a wrong result."""


class Described(msgspec.Struct, frozen=True, tag="described"):
    description: ModelDescription


class Measured(msgspec.Struct, frozen=True, tag="measured"):
    device: Device


class GpuMemory(msgspec.Struct, frozen=True, tag="gpu-memory"):
    free: Count


class Failed(msgspec.Struct, frozen=True, tag="failed"):
    """A command other than a step failed; the worker keeps running."""

    reason: Reason
    # Each flag names the exception that the daemon raises.
    refused: bool = False  # `ModelRefused`
    no_gpu: bool = False  # `GpuUnusable`
    no_memory: bool = False  # `NoMemory`
    no_disk: bool = False  # `DiskFull`


Command = (
    Load
    | Step
    | SkipTo
    | Rebuild
    | Resize
    | ReadMemory
    | Check
    | Describe
    | Measure
    | ReadGpuMemory
    | EncodeImageInputs
)
WorkerReply = (
    LoadProgress
    | Suspects
    | Loaded
    | Step
    | Sampled
    | CopyDone
    | Drafted
    | OffloadedBlocks
    | ImageEncoded
    | Nack
    | Resized
    | Memory
    | Checked
    | Described
    | Measured
    | GpuMemory
    | Failed
)

command_decoder: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)
reply_decoder: msgspec.msgpack.Decoder[WorkerReply] = msgspec.msgpack.Decoder(WorkerReply)
