"""Finds the rope scaling with which a model reads more than its own context.

Only YaRN is used, and only where config.json already sets it up, or the family's model card
documents it. All lengths are in tokens.
"""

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


def choose_yarn_scaling(config: ModelConfig, context: int) -> Yarn | None:
    """Return the scaling for `context` tokens; None if the model needs none. Raises `ModelError` if
    it cannot have so many."""
    native_context = config.context
    rope = config.rope
    if native_context is None:
        raise ModelError(f"--context {context} is too long: config.json states no context to scale")
    if context <= native_context:
        return None
    kind = rope.get("rope_type") or rope.get("type") or "default"
    trained_context = rope.get("original_max_position_embeddings")
    factor = rope.get("factor")
    max_context = native_context
    documented = family_of(config.architecture).yarn
    if kind == "yarn" and isinstance(trained_context, int) and isinstance(factor, int | float):
        # Model cards have people add YaRN, but leave `max_position_embeddings` as it is.
        if context <= trained_context * factor:
            return Yarn(context, trained_context, factor)
        max_context = int(max(native_context, trained_context * factor))
    elif kind == "default" and native_context in documented:
        trained_context, max_context = documented[native_context]
        if context <= max_context:
            return Yarn(context, trained_context, context / trained_context)
    why = "with RoPE scaling" if max_context > native_context else "and pxd cannot extend it"
    raise ModelError(f"--context {context} is too long: its maximum is {max_context} tokens, {why}")
