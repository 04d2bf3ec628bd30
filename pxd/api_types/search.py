"""Defines the JSON of `pxd search`."""

from typing import Literal

import msgspec

from pxd.planning.model import EncoderTask

TOY = "trying things out"
"""The `good_at` of a model that is too small for a chat."""


class Recommendation(msgspec.Struct, frozen=True):
    """What to expect of a well-known model if the cluster served nothing else."""

    name: str
    repository: str
    good_at: str
    size: int
    """Bytes of its weights."""
    memory: int
    """How many bytes its weights and the KV cache for an agent's context take."""
    tokens_per_s: float
    """The estimated decode speed in an agent's session; 0 if the model does not fit."""
    missing: int
    """How many bytes of memory are missing; 0 if it fits."""
    context: int = 0
    """The tokens that a request could have; 0 if it does not fit."""
    prompt_tokens_per_s: float = 0.0
    """The estimated prefill speed for the first prompt of an agent's session."""
    workload_s: float = msgspec.field(default=0.0, name="session_s")
    """The estimated duration of an agent's session."""
    quantization: str = ""
    kv_bits: int = 16
    needs_cpu: bool = False
    """Whether some layers or their experts fit on no GPU."""
    slow: bool = False
    """Whether an agent's session would take too long to be bearable."""
    measured_tokens_per_s: float = 0.0
    """For one request alone, if the cluster serves it now; else 0."""
    encoder: EncoderTask = ""
    """The encoder's task; empty for a chat model."""
    vision: bool = False
    """Whether it supports images. False if it fits only without its vision encoder."""
    is_dequantized: bool = False
    """Whether an executor would dequantize its weights, so that they take more than `size`."""
    needs_faster_engine: bool = False
    """Whether it is a chat model, and the only engine is MLX on a CPU."""
    counts_on: str = ""
    """The machines whose memory it needs, and cannot have right now."""


MAX_SEARCH_RESULTS = 50


class FoundModel(msgspec.Struct, frozen=True, kw_only=True):
    """A result of a search. `reason` says why pxd does not run it."""

    name: str
    size: int
    """Bytes of its weights; 0 if unknown."""
    runs: Literal["yes", "untested", "no"]
    reason: str = ""
    missing: int | None = None
    """How many bytes of memory are missing; 0 if it fits, None if unknown or with an `obstacle`."""
    obstacle: str = ""
    """Why it would not fit with any memory: the disks, or `--max-layers`."""
    context: int = 0
    """The tokens that a request could have; 0 if unknown."""
    downloads: int | None = None
    """In the last month, by the hub's count; None for a model of the catalog."""
    gated: bool = False
    vision: bool = False
    """Whether it supports images."""
    counts_on: str = ""
    """The machines whose memory it needs, and cannot have right now."""


class SearchResult(msgspec.Struct, frozen=True):
    """The models that a search found. `error` says why the hub's results are missing."""

    models: list[FoundModel]
    error: str = ""
