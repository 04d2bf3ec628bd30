"""Forecasts the context of models that are not loaded. Editors ask for it only once.

It never starts an executor or a download: the sizes come from a node that has the model's files.
"""

import logging
from collections.abc import Sequence

import msgspec
import trio

from pxd.api_types.stored import StoredModel
from pxd.cluster.context_limits import context_limits
from pxd.cluster.model_choice import ModelChoice
from pxd.cluster.model_entry import Revision
from pxd.cluster.model_spec import ModelSpec
from pxd.control.predict import predict
from pxd.control.snapshot import Snapshot
from pxd.model_options import KvBits
from pxd.models.errors import ModelError
from pxd.models.file_choice import with_kv_bits
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.planning.model import AGENT_CONTEXT
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.specs import ModelSpecs, sort_by_last_check
from pxd.store.threads import in_thread

log = logging.getLogger(__name__)

CALL_TIMEOUT_S = 2.0
MAX_WAIT_S = 8.0
"""Only the first list after a change takes long, and a client keeps a wrong context for good."""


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

        A model that does not fit now gets the planner's target, or less if it would have less even
        without the pinned models. One whose sizes are unknown gets the target.
        """
        with trio.move_on_after(MAX_WAIT_S):
            async with self._lock:
                idle = self._cluster.idle_snapshot()
                for model in sorted(models, key=lambda model: model.name in self._last_forecasts):
                    # If this one hangs, the next call does the others first.
                    self._last_forecasts.setdefault(model.name, 0)
                    if context := await self._predict(model, idle):
                        self._last_forecasts[model.name] = context
        return {model.name: self._listed_context(model) for model in models}

    def _listed_context(self, model: StoredModel) -> int:
        predicted = self._last_forecasts.get(model.name, 0)
        context = max(self._preferred_context(model), predicted) or AGENT_CONTEXT
        return self._cluster.options_of(model.name).context or min(context, model.max_context)

    def _preferred_context(self, model: StoredModel) -> int:
        """Return the context of the placement that a load returns to; 0 if there is none."""
        plan = self._cluster.plan
        preferred = plan.preferred.get(model.name) if plan else None
        planned_for = (model.revision, self._cluster.options_of(model.name))
        if preferred is None or (preferred.revision, preferred.options) != planned_for:
            return 0
        return preferred.longest_context

    async def _predict(self, model: StoredModel, idle: Snapshot) -> int:
        """Return a model's context beside the pinned ones, or else in their place; 0 if there is
        nothing to plan."""
        options = self._cluster.options_of(model.name)
        if options.context or (spec := await self.estimate_spec(model, options.kv_bits)) is None:
            return 0
        predicted = await in_thread(predict, idle, model.name, spec, options)
        if predicted.pipelines or not idle.choice.names:
            return context_limits(predicted, idle.members).advertised
        unpinned = msgspec.structs.replace(idle, choice=ModelChoice())
        alone = await in_thread(predict, unpinned, model.name, spec, options)
        # The owner may make room in a way that leaves it less than all of the memory.
        return min(context_limits(alone, idle.members).advertised, AGENT_CONTEXT)

    async def estimate_spec(self, model: StoredModel, kv_bits: KvBits) -> ModelSpec | None:
        """Estimate how executors would describe a model; None if no node knows its sizes."""
        if (sizes := await self._fetch_sizes(model)) is None:
            return None
        with_vision = sizes.cost_with_vision and with_kv_bits(sizes.cost_with_vision, kv_bits)
        return ModelSpec.from_costs(with_kv_bits(sizes.cost, kv_bits), with_vision)

    async def _fetch_sizes(self, model: StoredModel) -> ModelSpec | None:
        if model.revision in self._spec_by_revision:
            return self._spec_by_revision[model.revision]
        holders = [copy.node for copy in model.copies]
        request = _Estimate(model.revision)
        for node in sort_by_last_check(self._cluster, model.name, holders):
            try:
                if node == self._cluster.me:
                    spec = await self._serve(node, request)
                else:
                    spec = await self._network.call(node, ESTIMATE, request, timeout=CALL_TIMEOUT_S)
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
