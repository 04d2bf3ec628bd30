"""Logs each change of the max context length that a served model offers."""

import logging
from typing import NamedTuple

from pxd.cluster.context_limits import context_limits
from pxd.cluster.pipeline_status import pipeline_status
from pxd.cluster.plans import ModelPlan
from pxd.model_options import ModelOptions
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_state.context_causes import explain_context, is_too_short_for_agents
from pxd.views.messages import as_one_line

log = logging.getLogger(__name__)


class _ModelContext(NamedTuple):
    config: tuple[str, ModelOptions]
    """The model's revision, and its options."""
    num_tokens: int
    peak_tokens: int
    """The highest `num_tokens` since `config` last changed."""


class ContextWatcher:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._contexts: dict[str, _ModelContext] = {}

    @property
    def peak_contexts(self) -> dict[str, int]:
        """The longest context that each model has had with its current weights and options."""
        return {name: context.peak_tokens for name, context in self._contexts.items()}

    async def run(self) -> None:
        while True:
            changed = self._cluster.changed.event
            self._check_models()
            await changed.wait()

    def _check_models(self) -> None:
        plan = self._cluster.plan
        members = self._cluster.members
        models = plan.models if plan else ()
        for unloaded_name in self._contexts.keys() - {model.name for model in models}:
            del self._contexts[unloaded_name]
        for model in models:
            statuses = (pipeline_status(pipeline, members) for pipeline in model.all_pipelines)
            if any(status.is_loaded for status in statuses):
                self._record_context(model, context_limits(model, members).advertised)

    def _record_context(self, model: ModelPlan, num_tokens: int) -> None:
        previous = self._contexts.get(model.name)
        config = model.spec.revision, model.options
        peak_tokens = num_tokens
        if previous and previous.config == config:
            peak_tokens = max(num_tokens, previous.peak_tokens)
        self._contexts[model.name] = _ModelContext(config, num_tokens, peak_tokens)

        previous_tokens = previous.num_tokens if previous else 0
        if num_tokens != previous_tokens:
            self._log_change(model, num_tokens, previous_tokens)

    def _log_change(self, model: ModelPlan, num_tokens: int, previous_tokens: int) -> None:
        details = f", no longer {previous_tokens}" if previous_tokens else ""
        if explanation := explain_context(model, self._cluster.plan, self._cluster.members):
            details += f". {as_one_line(explanation)}"
        level = logging.WARNING if is_too_short_for_agents(model, num_tokens) else logging.INFO
        log.log(level, "%s has a context of %d tokens%s", model.name, num_tokens, details)
