"""Lists the changes to a pinned model's settings that may make room for another model."""

from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from pxd.cluster.causes import MemorySetting
from pxd.cluster.plan_memory import planned_context
from pxd.cluster.plans import ModelPlan
from pxd.model_options import ModelOptions
from pxd.planning.context import MIN_CONTEXT
from pxd.planning.model import AGENT_CONTEXT

_DIVISORS = (2, 4, 16)
"""By which a context that the owner has set is cut. They are few, as each trial is a whole plan."""


class Remedy(NamedTuple):
    unset: tuple[MemorySetting, ...]
    context: int
    """0 leaves it as it is."""

    def apply(self, options: ModelOptions) -> ModelOptions:
        defaults = {setting: getattr(ModelOptions(), setting) for setting in self.unset}
        return replace(options, context=self.context or options.context, **defaults)


def list_remedies(model: ModelPlan) -> Iterator[Remedy]:
    """Yield the remedies that keep the most context first. A context that pxd has chosen is not
    cut below what an agent needs."""
    options = model.options
    held: tuple[MemorySetting, ...] = ("parallel",) if options.parallel else ()
    if options.vision == "on":
        held += ("vision",)
    contexts = [AGENT_CONTEXT] if planned_context(model) > AGENT_CONTEXT else []
    shorter = (min(options.context, AGENT_CONTEXT) // divisor for divisor in _DIVISORS)
    contexts += (context for context in shorter if context >= MIN_CONTEXT)
    for context in (0, *contexts):
        if context:
            yield Remedy((), context)
        if held:
            yield Remedy(held, context)
