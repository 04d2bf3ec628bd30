"""Forecasts the context of models that are not loaded. Editors ask for it only once.

It never starts an executor or a download: the sizes come from a node that has the model's files.
"""

import logging
from collections.abc import Sequence
from functools import lru_cache

import msgspec
import trio
from msgspec.structs import replace

from pxd.api_types.status import StoredModel
from pxd.cluster.model_entry import Revision
from pxd.cluster.model_spec import ModelSpec
from pxd.control.inputs import inputs_from_members, with_memory_taken
from pxd.models.errors import ModelError
from pxd.models.file_choice import with_kv_bits
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.planning.forecast import forecast
from pxd.planning.model import AGENT_CONTEXT
from pxd.planning.result import PlanInputs
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.specs import ModelSpecs, sort_by_last_check
from pxd.serving.model_state.context_price import bytes_kept_by_pinned
from pxd.store.threads import in_thread

log = logging.getLogger(__name__)

MAX_WAIT_S = 2.0


class _Estimate(msgspec.Struct, frozen=True):
    revision: Revision


ESTIMATE: Method[_Estimate, ModelSpec] = Method("model.estimate", _Estimate, ModelSpec, limit=4096)


class UnloadedContexts:
    def __init__(self, network: Network, cluster: Cluster, specs: ModelSpecs) -> None:
        self._network = network
        self._cluster = cluster
        self._specs = specs
        self._spec_by_revision: dict[str, ModelSpec] = {}
        self._last_forecasts: dict[str, int] = {}
        self._lock = trio.Lock()
        network.serve(ESTIMATE, self._serve)

    async def forecast(self, models: Sequence[StoredModel]) -> dict[str, int]:
        """Return the tokens that each model would get, by name, within `MAX_WAIT_S`.

        A model that does not fit now, or whose sizes are unknown, gets the planner's target.
        """
        with trio.move_on_after(MAX_WAIT_S):
            async with self._lock:
                for model in sorted(models, key=lambda model: model.name in self._last_forecasts):
                    # If this one hangs, the next call does the others first.
                    self._last_forecasts.setdefault(model.name, 0)
                    if context := await self._plan(model):
                        self._last_forecasts[model.name] = context
        return {model.name: self._listed_context(model) for model in models}

    def _listed_context(self, model: StoredModel) -> int:
        planned = self._last_forecasts.get(model.name) or AGENT_CONTEXT
        context = self._preferred_context(model) or planned
        return self._cluster.options_of(model.name).context or min(context, model.max_context)

    def _preferred_context(self, model: StoredModel) -> int:
        """Return the context of the placement that a load returns to; 0 if there is none."""
        plan = self._cluster.plan
        preferred = plan.preferred.get(model.name) if plan else None
        planned_for = (model.revision, self._cluster.options_of(model.name))
        if preferred is None or (preferred.revision, preferred.options) != planned_for:
            return 0
        return max(preferred.context, preferred.listed_context)

    async def _plan(self, model: StoredModel) -> int:
        """Return a model's context beside the pinned ones; 0 if there is nothing to plan."""
        cluster = self._cluster
        options = cluster.options_of(model.name)
        if options.context or (spec := await self.find_spec(model)) is None:
            return 0
        taken = bytes_kept_by_pinned(cluster.plan, model.name)
        with_vision = spec.cost_with_vision if "vision" in model.capabilities else None
        for cost in filter(None, (with_vision, spec.cost)):
            sized = with_kv_bits(cost, options.kv_bits)
            inputs = inputs_from_members(model.name, sized, cluster.members)
            # Measured times keep changing, which would defeat the cache.
            inputs = replace(with_memory_taken(inputs, taken), links=())
            if context := await in_thread(_forecast_context, inputs):
                return context
        return 0

    async def find_spec(self, model: StoredModel) -> ModelSpec | None:
        """Estimate a model's sizes with default options; None if no node knows them."""
        if model.revision in self._spec_by_revision:
            return self._spec_by_revision[model.revision]
        holders = [copy.node for copy in model.copies]
        request = _Estimate(model.revision)
        for node in sort_by_last_check(self._cluster, model.name, holders):
            try:
                if node == self._cluster.me:
                    spec = await self._serve(node, request)
                else:
                    spec = await self._network.call(node, ESTIMATE, request, timeout=MAX_WAIT_S)
            except NetworkError as error:
                log.debug("%s does not know the sizes of %s: %s", node, model.name, error)
                continue
            if all(cost.is_consistent for cost in (spec.cost, spec.cost_with_vision) if cost):
                self._spec_by_revision[model.revision] = spec
                return spec
        return None

    async def _serve(self, _peer: str, request: _Estimate) -> ModelSpec:
        try:
            return await in_thread(self._specs.estimate, request.revision)
        except (ModelError, OSError) as error:
            raise CallFailed("not-described", str(error)) from error


@lru_cache(maxsize=256)
def _forecast_context(inputs: PlanInputs) -> int:
    plan = forecast(inputs)
    return plan.context if plan.pipelines else 0
