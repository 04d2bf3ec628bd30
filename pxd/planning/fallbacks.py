"""Turns to the hosts of GPUs if a model does not fit otherwise.

First they hold routed experts, of which a token reads only a few (as with llama.cpp's
`--n-cpu-moe`). If that is not enough, their CPUs run stages.
"""

from bisect import bisect_left

from msgspec.structs import replace

from pxd.planning.capacity import StageSizes, budgets_of
from pxd.planning.fixed_layers import fixed_placements, has_fixed
from pxd.planning.model import ModelCost, NodeOffer
from pxd.planning.result import PlanInputs
from pxd.planning.strategies.farthest import farthest_placement

USEFUL_CONTEXT = 8192
"""Routed experts also move if the GPUs alone have a shorter context than this."""


def with_fallbacks(inputs: PlanInputs) -> PlanInputs:
    """The inputs with as little use of `fallback` offers as lets the model fit, or with all of
    them if nothing does."""
    offers = inputs.offers
    hosts = {offer.id: offer for offer in offers if offer.fallback}
    if not hosts:
        return inputs
    options = [inputs]
    if any(inputs.model.experts):
        guests = [offer.host for offer in offers]
        offloading = (
            _with_host(offer, hosts[offer.host], guests.count(offer.host), inputs.model)
            if offer.host in hosts
            else offer
            for offer in offers
        )
        options.append(replace(inputs, offers=tuple(offloading)))
    low, high = inputs.settings.min_kv_tokens, inputs.settings.max_kv_tokens
    for tokens in dict.fromkeys((max(low, min(high, USEFUL_CONTEXT)), low)):
        settings = replace(inputs.settings, min_kv_tokens=tokens)
        for option in options:
            if holds_model(replace(option, settings=settings)):
                return option
    return _with_cpu_layers(inputs, inputs.model.layers)


def with_fewest_cpu_layers(inputs: PlanInputs) -> PlanInputs:
    """Limit the fallbacks that may run stages to the layers without which the model does not fit.
    For peak throughput alone, a plan might leave a GPU idle to save a stage."""
    allowed = max((offer.fallback_layers for offer in inputs.offers), default=0)
    fewest = bisect_left(
        range(allowed), True, key=lambda layers: holds_model(_with_cpu_layers(inputs, layers))
    )
    return _with_cpu_layers(inputs, fewest) if fewest < allowed else inputs


def _with_cpu_layers(inputs: PlanInputs, layers: int) -> PlanInputs:
    offers = (replace(o, fallback_layers=layers) if o.fallback else o for o in inputs.offers)
    return replace(inputs, offers=tuple(offers))


def holds_model(inputs: PlanInputs) -> bool:
    """Whether the offers hold one pipeline."""
    sizes = StageSizes(inputs.model, inputs.settings.min_kv_tokens)
    if has_fixed(inputs):
        return bool(fixed_placements(inputs, sizes))
    return farthest_placement(sizes, budgets_of(inputs))[0] == inputs.model.layers


def _with_host(gpu: NodeOffer, host: NodeOffer, gpus: int, model: ModelCost) -> NodeOffer:
    """A GPU with its share of the host's memory, as fast as if all routed experts were there."""
    memory = (host.memory - host.taken - host.reserved) // gpus - host.overhead
    memory -= sum(model.state_bytes)  # The host also holds the GPU's checkpoints.
    experts = [each for each in model.experts if each is not None]
    routed = sum(each.active * each.bytes_each for each in experts)
    dense = max(0, sum(model.layer_bytes) - sum(each.total * each.bytes_each for each in experts))
    share = routed / max(1, routed + dense)

    def blended(own: float, hosts: float) -> float:
        return 1 / ((1 - share) / own + share / hosts) if own and hosts else own

    return replace(
        gpu,
        host_memory=max(0, int(memory / host.expansion)),
        tflops=blended(gpu.tflops, host.tflops),
        bandwidth=blended(gpu.bandwidth, host.bandwidth),
    )
