"""Defines how people want a model to be served, and which options change what it computes."""

from typing import Annotated, Literal

import msgspec

from pxd.bounds import MAX_CONTEXT, Reason

KvBits = Literal[8, 16]
"""Bits per value in the KV cache. 16 stands for the model's own type, whatever that is."""


class ModelVariant(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The options that change what a model computes. Two variants share no stage and no cache."""

    scaled_context: Annotated[int, msgspec.Meta(ge=0, le=MAX_CONTEXT)] = 0
    """The context to which rope scaling extends the model's own; 0 for no scaling."""
    kv_bits: KvBits = 16
    vision: bool = True
    """Whether the vision encoder is loaded, if the model has one that pxd can run."""

    def make_id(self, revision: str) -> str:
        """Return an id for this variant of the files of `revision`."""
        if self == DEFAULT_VARIANT:
            return revision
        return revision + msgspec.json.encode(self).decode()


DEFAULT_VARIANT = ModelVariant()

MAX_REPLICAS = 1024
MAX_PARALLEL = 64


class ToolSupport(msgspec.Struct, frozen=True):
    """The result of rendering a tool call with a model's chat template, and reading it back."""

    is_refused: bool = False
    summary: Reason = ""
    """The syntax of the model's calls, or why it is refused; empty if that was not tested."""


class ModelOptions(msgspec.Struct, frozen=True, kw_only=True, order=True, omit_defaults=True):
    """How people want a model to be served."""

    context: Annotated[int, msgspec.Meta(ge=0, le=MAX_CONTEXT)] = 0
    """The context that the plan must provide; 0 for as much of the model's own as fits."""
    kv_bits: KvBits = 16
    vision: Literal["auto", "on", "off"] = "auto"
    """Whether to load the vision encoder; `auto` leaves it out if memory is short."""
    replicas: Annotated[int, msgspec.Meta(ge=0, le=MAX_REPLICAS)] = 0
    """The number of pipelines: 0 for as many as the load needs, `MAX_REPLICAS` for all that fit."""
    parallel: Annotated[int, msgspec.Meta(ge=0, le=MAX_PARALLEL)] = 0
    """How many requests each pipeline must have room for; 0 for as many as happen to fit."""

    def variant(self, native_context: int) -> ModelVariant:
        """Return the variant for a model's native context. The plan decides on its `vision`."""
        scaled = self.context if self.context > native_context else 0
        return ModelVariant(scaled_context=scaled, kv_bits=self.kv_bits)
