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
        """What changes in a text configuration that transformers has read."""
        names = {"rope_type": "yarn"} | ({"type": "yarn"} if "type" in rope_parameters else {})
        sizes = {"factor": self.factor, "original_max_position_embeddings": self.original}
        return {
            "max_position_embeddings": self.context,
            "rope_parameters": rope_parameters | names | sizes,
        }


def yarn_for(config: ModelConfig, context: int) -> Yarn | None:
    """The scaling for `context` tokens; None if the model needs none. Raises `ModelError` if it
    cannot have so many."""
    own, rope = config.context, config.rope
    if own is None:
        raise ModelError(f"--context {context} is too long: config.json states no context to scale")
    if context <= own:
        return None
    kind = rope.get("rope_type") or rope.get("type") or "default"
    original, factor = rope.get("original_max_position_embeddings"), rope.get("factor")
    maximum, documented = own, family_of(config.architecture).yarn
    if kind == "yarn" and isinstance(original, int) and isinstance(factor, int | float):
        # Model cards have people add YaRN, but leave `max_position_embeddings` as it is.
        if context <= original * factor:
            return Yarn(context, original, factor)
        maximum = int(max(own, original * factor))
    elif kind == "default" and own in documented:
        original, maximum = documented[own]
        if context <= maximum:
            return Yarn(context, original, context / original)
    why = "with RoPE scaling" if maximum > own else "and pxd cannot extend it"
    raise ModelError(f"--context {context} is too long: its maximum is {maximum} tokens, {why}")
