"""Defines what a node says in its record about the models that it stores.

The rules for fields in `pxd.cluster.records` apply here too.
"""

from typing import Annotated, Literal

import msgspec

from pxd.bounds import Count, Identifier, Name
from pxd.cluster.model_entry import Revision

MAX_LAYER_RUNS = 16
MAX_COPY_PROBLEM = 300

MAX_DATE = 1 << 33
_Word = Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9_.-]{0,32}\Z")]


class ModelDetails(msgspec.Struct, frozen=True, array_like=True, order=True):
    """What Ollama's clients show of a model. What is not known is 0 or empty."""

    family: _Word = ""
    """The `model_type` of its configuration."""
    num_parameters: Count = 0
    precision: _Word = ""
    """The precision of most weights, such as BF16 or 4-bit."""
    hidden_size: Count = 0
    modified_at: Annotated[int, msgspec.Meta(ge=0, le=MAX_DATE)] = 0
    """When its files were written, in Unix time on that node's clock."""
    format: _Word = ""


ProofState = Literal["unproven", "proven", "refuted"]
"""Whether the bytes of a file were compared with its SHA-256; see `pxd.store.checker`."""


class ModelOnDisk(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A revision of which this node has files, perhaps not all. During an update a name has two,
    and the served one comes first."""

    name: Name
    revision: Revision = ""
    is_fallback: bool = False
    """Whether it is an earlier revision, which may serve while the name's own is not at hand."""
    num_layers: Count = 0
    layer_ranges: Annotated[
        tuple[tuple[Count, Count], ...], msgspec.Meta(max_length=MAX_LAYER_RUNS)
    ] = ()
    """The layers [start, end) whose weights are here."""
    weight_bytes: Count = 0
    """Bytes of all its weights."""
    context: Count = 0
    """The context length that its configuration gives; 0 if there is none."""
    capabilities: Annotated[tuple[Identifier, ...], msgspec.Meta(max_length=8)] = ()
    """What the model can do, in Ollama's terms."""
    managed_bytes: Count = 0
    """The bytes on this disk that pxd has downloaded, fetched or made, and may delete."""
    external_bytes: Count = 0
    """The bytes on this disk that a user or another program put there."""
    details: ModelDetails = ModelDetails()
    lacks_vision: bool = False
    """Whether it has a vision encoder whose weights are not here."""
    spare_bytes: Count = 0
    """How much of it would be dropped to make room."""
    missing_bytes: Count = 0
    """How much of it this node has yet to fetch."""
    proof: ProofState = "proven"
    problem: Annotated[str, msgspec.Meta(max_length=MAX_COPY_PROBLEM)] = ""
    """Why its pull makes no progress here."""
    shared_bytes: Count = 0
    """How much of `managed_bytes` another name uses too, so that a removal would not free it."""
    repeated_bytes: Count = 0
    """How much of its managed and external bytes another of this node's models counts already."""

    @property
    def is_whole(self) -> bool:
        return self.layer_ranges == ((0, self.num_layers),)


class HubDownload(msgspec.Struct, frozen=True, array_like=True):
    """A running download from the hub. Sizes are in bytes, and 0 during its first check."""

    model: Name
    repository: Name
    done_bytes: Count
    total_bytes: Count
    bytes_per_s: Count | None = None
    """Bytes per second, lately; None at first."""
    error: Annotated[str, msgspec.Meta(max_length=MAX_COPY_PROBLEM)] = ""
    """Why its latest try has failed; empty while it advances."""
