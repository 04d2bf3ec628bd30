"""Sums up the requests that wait for a model's pipelines, and finds what would shorten the wait."""

import shlex
from functools import partial

import trio
from msgspec.structs import replace

from pxd.api_types.status import ModelView
from pxd.cluster.pipeline_status import Members, head_report, pipeline_status
from pxd.cluster.plans import ModelPlan
from pxd.cluster.records import RequestCounts
from pxd.control.moves import CLEARLY_SLOWER, rate_plan, slower_by
from pxd.control.predict import predict
from pxd.control.snapshot import Snapshot
from pxd.units import cdiv
from pxd.views.formats import format_list
from pxd.wire import MAX_PARALLEL, MAX_REPLICAS

PARALLEL_STEPS = (2, 4, 8, 16, 24, 32, 48, MAX_PARALLEL)
MAX_WAIT_S = 2.0
STILL_SEARCHING = "pxd is working out what would help; check again in a moment"


class QueueAdvisor:
    """Adds remedies to the status. On a dozen machines, the search can outlast the CLI's timeout.
    It then goes on alone, and a later status finds its predictions cached."""

    def __init__(self) -> None:
        self._limiter = trio.CapacityLimiter(1)

    async def with_remedies(
        self, views: list[ModelView], idle: Snapshot, members: Members
    ) -> list[ModelView]:
        remedies = {view.name: [STILL_SEARCHING] for view in views if view.requests.is_overloaded}
        with trio.move_on_after(MAX_WAIT_S):
            for model in idle.models:
                if model.name in remedies:
                    search = partial(list_queue_remedies, model, idle, members)
                    remedies[model.name] = await trio.to_thread.run_sync(
                        search, abandon_on_cancel=True, limiter=self._limiter
                    )
        return [replace(view, queue_remedies=remedies.get(view.name, [])) for view in views]


def count_requests(model: ModelPlan, members: Members) -> RequestCounts:
    ready = (line for line in model.all_pipelines if pipeline_status(line, members).is_ready)
    counts = [head.counts for line in ready if (head := head_report(line, members))]
    return RequestCounts(
        running=sum(count.running for count in counts),
        waiting=sum(count.waiting for count in counts),
        is_overloaded=any(count.is_overloaded for count in counts),
    )


def list_queue_remedies(model: ModelPlan, idle: Snapshot, members: Members) -> list[str]:
    """Say what would help an overloaded model. This runs the planner, so call it in a thread."""
    counts = count_requests(model, members)
    if not counts.is_overloaded or not model.pipelines:
        return []
    statuses = [pipeline_status(pipeline, members) for pipeline in model.pipelines]
    if any(status.is_starting for status in statuses):
        return ["Another copy of the model is loading"]
    load = cdiv(counts.running + counts.waiting, len(model.pipelines))
    command = f"pxd set {shlex.quote(model.name)}"
    limits = [status.capabilities.max_requests for status in statuses]
    capping = {
        members[node].record.name
        for pipeline, limit in zip(model.pipelines, limits, strict=True)
        for node in pipeline.nodes
        if 0 < limit < load and members[node].record.max_requests == limit
    }
    remedies = []
    if capping:
        remedies.append(
            f"Remove the limit on {format_list(sorted(capping))}: "
            "`pxd config max-requests --unset`, then restart pxd there without `--max-requests`"
        )
    elif all(limits) and (count := _find_parallel(model, idle, load, sum(limits))):
        remedies.append(f"Run more at once (reloads the model): `{command} --parallel {count}`")
    # Without `--replicas`, the leader adds those that help by itself.
    if 0 < model.options.replicas < MAX_REPLICAS - 1:
        options = replace(model.options, replicas=model.options.replicas + 1)
        if len(predict(idle, model.name, model.spec, options).pipelines) > len(model.pipelines):
            remedies.append(f"Load another copy: `{command} --replicas {options.replicas}`")
    return remedies or ["Add machines for another copy of the model: `pxd invite`"]


def _find_parallel(model: ModelPlan, idle: Snapshot, load: int, num_slots: int) -> int:
    """Return a `--parallel` that gives more than `num_slots` in all, for `load` requests on each
    pipeline. 0 if that would cost context, images or much speed."""
    num_pipelines = len(model.pipelines)
    if load * num_pipelines <= num_slots or model.encoder or model.replan_inputs is None:
        return 0  # They wait for KV cache.
    old = rate_plan(model)
    # Few distinct values keep the advice steady, and its predictions cached.
    enough = next((count for count in PARALLEL_STEPS if count >= load), MAX_PARALLEL)
    for count in reversed(PARALLEL_STEPS):
        if count > enough or count * num_pipelines <= num_slots or count <= model.options.parallel:
            continue
        plan = predict(idle, model.name, model.spec, replace(model.options, parallel=count))
        if count * len(plan.pipelines) > num_slots:
            new = rate_plan(plan)
            is_slower = new.workload_s > slower_by(CLEARLY_SLOWER, old.workload_s)
            if new.context >= old.context and new.has_images == old.has_images and not is_slower:
                return count
    return 0
