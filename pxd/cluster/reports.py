"""Defines what the stages and heads of a node report in its record.

A *stage* is a range of a model's layers on one device, run by an *executor* process. A *pipeline*
is a chain of stages, and its *head* schedules it, on the node of the first. The rules for fields in
`pxd.cluster.records` apply here too.
"""

from bisect import bisect_right
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from pxd.bounds import (
    Count,
    DeviceIndex,
    Identifier,
    Measure,
    Name,
    Reason,
    Tokens,
)
from pxd.cluster.cache import Cache
from pxd.cluster.engine_failure import EngineFailure
from pxd.pipeline.pipeline_speed import PipelineSpeeds
from pxd.scheduler.capabilities import Capabilities
from pxd.wire import Verdict

MAX_FAST_PATH_REASON = 160
OVERLOADED_S = 30.0

PRESSURE_LEVELS = (700, 850, 950)
"""The KV cache usage, in thousandths, at which each level of KV pressure begins."""

StageState = Literal["loading", "ready", "restarting", "failed"]


class KvUsage(msgspec.Struct, frozen=True, array_like=True):
    """The KV blocks of a pipeline, as its head counts them."""

    total_blocks: Count
    free_blocks: Count
    """Blocks that no request holds."""
    cached_blocks: Count
    """Free blocks that hold a cached prefix until they are needed."""

    @property
    def pressure(self) -> int:
        """How short of blocks the pipeline is: 0 (it has plenty) to 3 (it has almost none)."""
        used_blocks = self.total_blocks - self.free_blocks
        return bisect_right(PRESSURE_LEVELS, used_blocks * 1000 // max(self.total_blocks, 1))


class RequestCounts(msgspec.Struct, frozen=True, omit_defaults=True):
    """The clients' requests in a pipeline's scheduler."""

    running: Count = 0
    waiting: Count = 0
    is_overloaded: bool = False
    """Whether it ran out of capacity `OVERLOADED_S` ago, and has had a queue ever since."""


class IngressQueue(msgspec.Struct, frozen=True, array_like=True):
    """The requests of a node's clients that no pipeline has taken yet."""

    model: Name
    num_waiting: Count
    key_limit: Count = 0
    """The limit of the API keys behind which they wait; 0 if they wait for anything else."""
    is_overloaded: bool = False
    """Whether that limit has held requests back for `OVERLOADED_S`."""


LoadStep = Literal["fetch", "verify", "load"]
"""A stage fetches its files, compares them with their digests, and has its executor load them."""

FailureCause = Literal["trial", "load"]
"""Where a load has failed: in or after the failed trial of a fast path, or elsewhere."""


class FastPath(msgspec.Struct, frozen=True):
    """An optional kernel or mode, such as CUDA graphs. `reason` says why a stage runs without it,
    and is empty if it is in use."""

    name: Identifier
    reason: Annotated[str, msgspec.Meta(max_length=MAX_FAST_PATH_REASON)] = ""
    cause: FailureCause | None = None
    """Set if the node leaves it out because of a failed load, which `reason` then quotes."""


VISION_ENCODER = "the vision encoder"
"""The `FastPath` of a stage that serves only text, because it could not load this."""
LOST_DRAFTER = FastPath("mtp", "its drafter failed while serving; `pxd logs` has the error")
"""The stage still reports `has_mtp`, as other capabilities would end the pipeline's session."""


class StageSpeeds(msgspec.Struct, frozen=True):
    """A stage's times while it is otherwise idle, and not slowed. 0 means not measured yet."""

    decode_s: Measure = 0.0
    """Seconds for one decode step of one request."""
    prefill_s: Measure = 0.0
    """Seconds per prompt token in a long prefill chunk."""
    decode_depth: Tokens = 0
    prefill_depth: Tokens = 0
    prefill_chunk: Tokens = 0
    """The positions that those two kinds of step attended to, and the tokens of such a chunk."""


class StageFailures(msgspec.Struct, frozen=True):
    """How often a stage has failed, by kind."""

    hangs: Count = 0
    """Its executor was killed because it stopped responding; included in `num_restarts`."""
    out_of_memory: Count = 0
    """Steps that failed for lack of memory."""
    not_finite: Count = 0
    """Steps that failed because the result was NaN or infinite."""
    engine: Count = 0
    """Failed steps, crashes and hangs, unless memory ran out or somebody killed the executor."""


class StageReport(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one stage on its node."""

    model: Name
    pipeline: Identifier
    device: DeviceIndex = 0
    start: Count
    end: Count
    """The stage holds decoder layers [start, end)."""
    num_skipped_layers: Count = 0
    """How many of its first layers it does not run, because the previous stage runs them."""
    state: StageState
    executor: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """The kind of executor that loads or runs it."""
    load_step: LoadStep | None = None
    """What it does while it loads. `progress` is that of this step."""
    compiling: bool = False
    """Its executor waits for a compiler."""
    progress: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
    """The share of the weights that is loaded."""
    capabilities: Capabilities = Capabilities()
    """Known once it has loaded."""
    asked: Cache = Cache()
    """The cache that its executor was last asked for. It lags behind a new plan."""
    built: Cache = Cache()
    """What a fixed cache has really got; empty for others."""
    rebuilding: bool = False
    """Its cache is about to be emptied or to shrink, so the head offloads it now."""
    lacks_memory: bool = False
    """It has run out of memory, and has not been ready since."""
    decode_mismatch: EngineFailure | None = None
    """Set if its decoding differs from its prefill, and the owner has it serve anyway."""
    verdict: Verdict | None = None
    """While it restarts: whose fault that is. The head may see this before the `Nack`."""
    num_restarts: Count = 0
    """How often its executor died."""
    failures: StageFailures = StageFailures()
    reason: Reason = ""
    """Why the stage is in this state, for people."""
    fast_paths: Annotated[tuple[FastPath, ...], msgspec.Meta(max_length=32)] = ()
    """The fast paths that apply to the stage's device and model."""
    num_fitting_slots: Count | None = None
    """How many of its offload slots fit into the free disk; None if all do."""
    num_held_blocks: Count = 0
    """KV blocks of running requests on this stage."""
    speeds: StageSpeeds = StageSpeeds()
    slowdown: Measure = 0.0
    """How many times longer than usual its steps take now; 0 if they are normal."""

    @property
    def usable_slots(self) -> int:
        if self.num_fitting_slots is None:
            return self.capabilities.offload_slots
        return self.num_fitting_slots

    @property
    def current_decode_s(self) -> float:
        """What a decode step takes now, also while the stage has a `slowdown`."""
        return self.speeds.decode_s * max(1.0, self.slowdown)

    def without_measurements(self) -> "StageReport":
        return replace(
            self, progress=0.0, num_fitting_slots=None, num_held_blocks=0, speeds=StageSpeeds()
        )


SelfTestState = Literal["pending", "deferred", "passed", "failed"]
"""A pipeline takes requests if its self-test has `passed`, or is `deferred` until they pause."""


class HeadReport(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a whole pipeline, as its head sees it."""

    model: Name
    pipeline: Identifier
    device: DeviceIndex = 0
    self_test: SelfTestState = "passed"
    warning: Reason = ""
    """What the self-test found."""
    requests: RequestCounts = RequestCounts()
    """The numbers of clients' requests, without the requests of the self-test."""
    queued: bool = False
    """Requests wait for lack of capacity."""
    stalled: bool = False
    """A step is taking far longer than earlier ones."""
    retiring: bool = False
    """The plan is replacing the pipeline, and the leader waits for its requests to end."""
    offloading: bool = False
    """The KV of recent requests has yet to be written to disk. It is false while the writing is
    stuck, so whoever ends the pipeline waits for it, up to `MAX_OFFLOAD_S`."""
    offload_paused: bool = False
    """The limit on SSD wear is reached, so evicted KV is not written to disk."""
    max_running_after_crashes: Count = 0
    """How many requests may share a step, because its engines crashed with more; 0 for no limit."""
    kv: KvUsage = KvUsage(0, 0, 0)
    """All 0 while it takes no requests."""
    held_tokens: Count = 0
    """The length of the longest conversation in its KV, also while it is paused. At least
    `LONG_CONVERSATION_TOKENS` if earlier sessions left enough on disk for a long one."""
    speeds: PipelineSpeeds = PipelineSpeeds()

    @property
    def load(self) -> int:
        return self.requests.running + self.requests.waiting

    def without_measurements(self) -> "HeadReport":
        return replace(self, kv=KvUsage(0, 0, 0), held_tokens=0, speeds=PipelineSpeeds())
