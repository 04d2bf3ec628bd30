"""Estimates the speed of one request without cutting a pipeline, from the devices' rated speeds.

As in the planner, each device gets a share of the model in proportion to its speed, as far as its
memory allows. Layers count as divisible, so this takes microseconds.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from pxd.planning.auto.problem import STAGE_OVERHEAD_S, known_speeds
from pxd.planning.capacity import Budget, StageSizes, budgets_of
from pxd.planning.groups import ranks_of
from pxd.planning.links import Links
from pxd.planning.result import PlanInputs


class Times(NamedTuple):
    """Seconds of one request alone: for each token, and for the workload's prompt."""

    token_s: float
    prompt_s: float


class _Holder(NamedTuple):
    """A device or a group, and its times for the whole model."""

    times: Times
    id: str
    offers: tuple[str, ...]
    budget: Budget


class FastestDevices:
    """The devices and groups of `inputs` that can hold any layer, the fastest first."""

    def __init__(self, inputs: PlanInputs) -> None:
        self._inputs, model = inputs, inputs.model
        self._sizes = StageSizes(model, inputs.settings.min_kv_tokens)
        self._links = Links(inputs.links, inputs.offers)
        idle = sum((each.total - each.active) * each.bytes_each for each in model.experts if each)
        read = max(1, sum(model.layer_bytes) - idle + model.lm_head_bytes)
        flops = inputs.workload.prompt * sum(model.layer_flops or model.layer_bytes)
        speeds = dict(zip((o.id for o in inputs.offers), known_speeds(inputs.offers), strict=True))
        holders = []
        for id, budget in budgets_of(inputs).items():
            offers = tuple(offer for offer, _ in ranks_of(id)) if budget.ranks else (id,)
            tflops, bandwidth = (sum(speeds[offer][i] for offer in offers) for i in (0, 1))
            times = Times(read / bandwidth / 1e9, flops / tflops / model.compute_scale / 1e12)
            holders += [_Holder(times, id, offers, budget)] * self._sizes.holds_any(budget)
        self._holders = sorted(holders)
        self.count = len(holders)

    def only(self, count: int) -> PlanInputs:
        """The inputs with only so many of them."""
        ids = {id for each in self._holders[:count] for id in (each.id, *each.offers)}
        offers = tuple(offer for offer in self._inputs.offers if offer.id in ids)
        groups = tuple(group for group in self._inputs.groups if group.id in ids)
        return replace(self._inputs, offers=offers, groups=groups)

    def times(self, count: int, tokens: int) -> Times:
        """Of a pipeline through so many of them, with KV for a context of `tokens`. What does not
        fit counts as if it were on the slowest."""
        holders, model = self._holders[:count], self._inputs.model
        shares = self._shares(holders, tokens)
        token_s, prompt_s = (
            sum(share * each.times[i] for share, each in zip(shares, holders, strict=True))
            for i in (0, 1)
        )
        size, stops = model.hidden_size * model.activation_bytes, [h.offers[0] for h in holders]
        for a, b in pairwise((*stops, stops[0])):
            token_s += STAGE_OVERHEAD_S + self._links.transfer(a, b, size)
        for a, b in pairwise(stops):
            prompt_s += self._links.transfer(a, b, size * self._inputs.workload.prompt)
        return Times(token_s, prompt_s + token_s)

    def _shares(self, holders: Sequence[_Holder], tokens: int) -> list[float]:
        sizes, layers = self._sizes, self._inputs.model.layers
        kv, shares, left = sizes.kv(0, layers, tokens), [], 1.0
        speed = sum(1 / each.times.token_s for each in holders)
        for times, _, _, budget in holders[:-1]:
            host = min(budget.host, sizes.experts(0, layers)) * budget.expansion
            needs = max(1, sizes.resident(0, layers, budget.expansion) + kv)
            fits = min((budget.total + host) / needs, budget.layers / layers)
            shares.append(min(fits, left / times.token_s / max(speed, 1 / times.token_s)))
            left, speed = left - shares[-1], speed - 1 / times.token_s
        return [*shares, left]
