"""Defines what a scheduler is given: `SchedulerConfig` once, and `StepLimits` for each step."""

import math

import msgspec

from pxd.engine.cache_sizes import MAX_RUNNING
from pxd.engine.draft_model import DraftModel
from pxd.engine.speculation_policy import SpeculationPolicy
from pxd.wire import MAX_SAMPLES

MAX_STEP_TOKENS = 4096


class SchedulerConfig(msgspec.Struct, frozen=True, kw_only=True):
    kv_tokens: int
    """The KV capacity of the smallest stage."""
    max_in_flight: int = 1
    """Steps in the pipeline at once."""
    max_running: int = MAX_RUNNING
    max_waiting: int = 16384
    prefill_chunk: int = 2048
    """The max tokens of one prompt in a step."""
    step_tokens: int = MAX_STEP_TOKENS
    """The token budget of a step, as vLLM's `max_num_batched_tokens`."""
    step_samples: int = MAX_SAMPLES
    """The max tokens that a step samples or scores, each of which needs a row of logits."""
    prefix_cache: bool = True
    """Whether stages can start a request from the KV of an earlier one."""
    shares_blocks: bool = False
    """Whether requests share the blocks of a common prefix. Executors that keep a request's KV in
    one piece cannot: they copy a block that is in use, and take over one that is not."""
    root: bytes = b""
    """The root of all block hashes; it names the model and revision."""
    stages: int = 1
    offload_slots: int = 0
    """How many blocks each stage can offload. Offloading needs the prefix cache."""
    state_blocks: int = 0
    """How many blocks a checkpoint fills, on the stage where that is most. Live state takes none:
    the stages have room for `max_running` states, snapshots for draft tokens included."""
    image_cache_bytes: int = 0
    """For the encodings of images on the first stage's host, beside the newest one."""


class StepLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Limits for the next step, which the head derives from its timings."""

    work_budget: float = math.inf
    """Prefill chunks fill the step up to this much work, in the unit of `batch.work_of`."""
    spare_steps: int = 0
    """How many steps may be in flight beyond `SchedulerConfig.max_in_flight`."""
    shared: bool = False
    """Whether to keep the step short because several tenants use the pipeline."""
    max_lookup_tokens: int = 0
    """The max draft tokens from prompt lookup. Like `draft_model`, they need stages that can roll
    back."""
    draft_model: DraftModel | None = None
    speculation: SpeculationPolicy | None = None
    """Decides how many draft tokens pay. Without it, all of prompt lookup are verified."""
