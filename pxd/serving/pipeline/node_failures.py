"""Keeps the `FailureHistory` of each model on this node, and publishes what follows from them."""

from collections.abc import Iterable

import trio

from pxd.cluster.plan_memory import bytes_reserved_by_models
from pxd.cluster.plans import ModelPlan, Plan
from pxd.cluster.records import MAX_DOWNGRADES, MAX_QUARANTINED, Downgrade, Quarantine
from pxd.cluster.reports import FastPath, StageReport
from pxd.planning.model import make_device_id
from pxd.serving.cluster_state.view import Cluster
from pxd.stages import failure_events as events
from pxd.stages.failure_history import Decision, FailureHistory, identify_variant
from pxd.stages.fallbacks import Fallbacks


class NodeFailures:
    """Gives the histories their clock and their events, and decides nothing itself."""

    def __init__(self, cluster: Cluster, disabled: tuple[FastPath, ...]) -> None:
        self._cluster = cluster
        self._disabled = disabled
        self._histories: dict[str, FailureHistory] = {}
        self._plan: Plan | None = None

    @property
    def has_active_fallbacks(self) -> bool:
        """Whether `reset` would bring anything back."""
        return any(history.fallbacks != Fallbacks() for history in self._histories.values())

    def history_of(self, model: ModelPlan) -> FailureHistory:
        if model.name not in self._histories:
            self._histories[model.name] = FailureHistory(model, self._disabled)
        return self._histories[model.name]

    def handle(self, model: ModelPlan, event: events.Event) -> Decision:
        """Pass on an event of one of the model's stages."""
        history = self.history_of(model)
        now = trio.current_time()
        before = history.decide(now), history.downgrade
        # A stage of an earlier plan says nothing about other weights.
        if identify_variant(model) == history.variant_id:
            history.handle(event, now)
        if (history.decide(now), history.downgrade) != before:
            self._publish()
        return history.decide(now)

    def apply_plan(self, plan: Plan, reports: Iterable[StageReport]) -> None:
        """Forget the models that are now planned with other weights, and then `poll`."""
        self._plan = plan
        for model in plan.models:
            # A model without a pipeline may lack the variant that it has failed with.
            if model.pipelines and self.history_of(model).variant_id != identify_variant(model):
                self._histories[model.name] = FailureHistory(model, self._disabled)
        self.poll(reports)

    def poll(self, reports: Iterable[StageReport]) -> None:
        """Report the stages, the settings and the plan to the histories. Call it every second."""
        now = trio.current_time()
        states = [(report.model, report.state) for report in reports]
        for name, history in self._histories.items():
            are_ready = [state == "ready" for model, state in states if model == name]
            history.handle(events.StagesObserved(are_ready), now)
            blame = history.blame
            if blame and self._cluster.effective_settings.supersedes(name, blame.order):
                history.handle(events.Superseded(has_stages=bool(are_ready)), now)
            model = self._plan.model(name) if self._plan else None
            if model and model.cause and history.downgrade in model.cause.failures:
                history.handle(events.FallbackDoesNotFit(), now)
            if history.decide(now).is_quarantined:
                history.handle(events.MemoryObserved(self._measure_free_shares(name)), now)
        self._publish()

    def reset(self) -> None:
        """Try everything again at the next load, because a person asked for that."""
        self._histories.clear()
        self._publish()

    def _measure_free_shares(self, model: str) -> list[float]:
        others = [other for other in self._plan.models if other.name != model] if self._plan else []
        taken = bytes_reserved_by_models(others, whole_cache=True)
        return [
            (device.offer - taken[make_device_id(self._cluster.me, index)]) / max(device.memory, 1)
            for index, device in enumerate(self._cluster.record.devices)
        ]

    def _publish(self) -> None:
        now = trio.current_time()
        quarantines = []
        downgrades = []
        for name, history in sorted(self._histories.items()):
            if history.blame and history.decide(now).is_quarantined:
                quarantines.append(Quarantine(name, history.blame.failure, history.blame.order))
            if history.downgrade and self._plan and self._plan.model(name):
                downgrades.append(Downgrade(name, history.downgrade))
        self._cluster.update(
            quarantined=tuple(quarantines[:MAX_QUARANTINED]),
            downgrades=tuple(downgrades[:MAX_DOWNGRADES]),
        )
