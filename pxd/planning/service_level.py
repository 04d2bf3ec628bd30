"""Says how well a model is served, to decide whether its vision encoder takes too much from it."""

from typing import NamedTuple

from msgspec.structs import replace

from pxd.planning.context import AGENT_CONTEXT, with_context
from pxd.planning.fallbacks import holds_model
from pxd.planning.model import ModelCost
from pxd.planning.result import PlanInputs


class ServiceLevel(NamedTuple):
    """What a model must not lose for its encoder's sake, the most important first."""

    fits: bool = False
    has_fixed_layers: bool = False
    without_hosts: bool = False
    """No layers or experts are on the CPU beside a GPU."""
    has_agent_context: bool = False


def service_level(inputs: PlanInputs) -> ServiceLevel:
    """Of a model that fits, and whose context has been decided."""
    return ServiceLevel(
        fits=True,
        has_fixed_layers=not any(offer.left_out for offer in inputs.offers),
        without_hosts=not any(
            offer.fallback_layers or offer.host_memory for offer in inputs.offers
        ),
        has_agent_context=inputs.settings.min_kv_tokens >= AGENT_CONTEXT,
    )


def affords_vision(text: PlanInputs, seeing: ModelCost) -> bool:
    """Whether the model of `text` is served no worse if it costs `seeing`."""
    options = with_context(text), with_context(replace(text, model=seeing))
    without, with_it = (service_level(o) if holds_model(o) else ServiceLevel() for o in options)
    return with_it >= without
