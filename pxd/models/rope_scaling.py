"""Finds the rope scaling with which a model reads more than its own context."""

import msgspec

from pxd.models.config import Config, ModelConfig
from pxd.models.errors import ModelError
from pxd.models.families.table import family_of


class Yarn(msgspec.Struct, frozen=True):
    """YaRN for `context` tokens: positions of the `original` length are stretched by `factor`."""

    context: int
    original: int
    factor: float

    def settings(self, rope_parameters: Config) -> Config:
        """Return what changes in a text configuration that transformers has read."""
        names = {"rope_type": "yarn"} | ({"type": "yarn"} if "type" in rope_parameters else {})
        sizes = {"factor": self.factor, "original_max_position_embeddings": self.original}
        return {
            "max_position_embeddings": self.context,
            "rope_parameters": rope_parameters | names | sizes,
        }


def yarn_for(config: ModelConfig, context: int) -> Yarn | None:
    """Return the scaling for `context` tokens; None if the model needs none. Raises `ModelError` if
    it cannot have so many."""
    native_context = config.context
    rope = config.rope
    if native_context is None:
        raise ModelError(f"--context {context} is too long: config.json states no context to scale")
    if context <= native_context:
        return None
    kind = rope.get("rope_type") or rope.get("type") or "default"
    original = rope.get("original_max_position_embeddings")
    factor = rope.get("factor")
    maximum = native_context
    documented = family_of(config.architecture).yarn
    if kind == "yarn" and isinstance(original, int) and isinstance(factor, int | float):
        # Model cards have people add YaRN, but leave `max_position_embeddings` as it is.
        if context <= original * factor:
            return Yarn(context, original, factor)
        maximum = int(max(native_context, original * factor))
    elif kind == "default" and native_context in documented:
        original, maximum = documented[native_context]
        if context <= maximum:
            return Yarn(context, original, context / original)
    why = "with RoPE scaling" if maximum > native_context else "and pxd cannot extend it"
    raise ModelError(f"--context {context} is too long: its maximum is {maximum} tokens, {why}")
