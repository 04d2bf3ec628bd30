"""Builds the status of the cluster as this node sees it.

A *view* is a plain struct for `pxd status` and the web page. It is derived from the leader's plan
and from the *records* that the members gossip about themselves. `node_views` and `model_views`
build the views, and the `with_*` functions return copies with more detail.

Records use 0 for an unknown or unset number, and views mostly None: hence the `or None`. A model's
`replan_inputs` holds the inputs from which it was planned, if there are any.
"""

import math
import shlex
from collections.abc import Mapping

import msgspec

from pxd.admin.status.limitations import list_limitations
from pxd.admin.status.memory_use import used_bytes_by_device
from pxd.admin.status.queues import count_requests, list_queue_remedies
from pxd.admin.status.resilience import find_essential_nodes, standby_views
from pxd.admin.status.speeds import collect_pipeline_speeds
from pxd.admin.status.too_small import find_undersized_nodes
from pxd.api_types.status import (
    DeviceView,
    FailedSwitchView,
    KvView,
    ModelView,
    NodeView,
    PipelineStageView,
    SpareView,
    SpeculationView,
)
from pxd.cluster.context_limits import context_limits, listed_context
from pxd.cluster.demand import ModelUse
from pxd.cluster.drained_nodes import find_models_blocking_drain
from pxd.cluster.membership.member_list import Member
from pxd.cluster.missing_links import find_unreachable
from pxd.cluster.model_status import ModelStatus, model_status
from pxd.cluster.pipeline_status import (
    Members,
    head_report,
    list_decode_mismatches,
    pipeline_status,
)
from pxd.cluster.plans import (
    ModelPlan,
    PipelinePlan,
    Plan,
)
from pxd.cluster.records import NodeRecord, device_labels
from pxd.cluster.reports import KvUsage
from pxd.control.lapses import find_absent_machines
from pxd.control.snapshot import Snapshot
from pxd.models.families.table import family_of
from pxd.p2p.connect.host import Route
from pxd.planning.fixed_layers import has_fixed_layers
from pxd.planning.model import (
    AGENT_CONTEXT,
    encoder_task_from_capabilities,
    make_device_id,
)
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.offline import find_missing_machines, offline_models
from pxd.serving.model_state.context_causes import (
    explain_context,
    is_too_short_for_agents,
    lacks_served_context,
)
from pxd.serving.model_state.context_price import estimate_context_price
from pxd.serving.model_state.vision_support import explain_no_images
from pxd.units import GIB
from pxd.views.causes import (
    explain_cause,
    explain_degraded,
    explain_failed_switch,
    explain_missing_memory,
)
from pxd.views.engine_failures import describe_failure, explain_failures, explain_ignored_mismatches
from pxd.views.messages import with_lines


def _first_device_label(record: NodeRecord) -> str:
    if not record.devices:
        return "none"
    first = record.devices[0]
    return f"{first.kind}: {first.name}" if first.name else "cpu"


def _device_views(record: NodeRecord, used_bytes: Mapping[str, int]) -> list[DeviceView]:
    def count_used_bytes(index: int) -> int:
        daemon_bytes = min(record.reserved_bytes_on(index), record.devices[index].offer)
        return daemon_bytes + used_bytes.get(make_device_id(record.id, index), 0)

    labels = device_labels(record.devices)
    return [
        DeviceView(
            label=labels[index],
            name=device.name,
            memory_gib=round(device.offer / GIB, 6),
            memory_used_gib=round(count_used_bytes(index) / GIB, 6),
            tflops=device.tflops,
            bandwidth_gbs=device.bandwidth,
        )
        for index, device in enumerate(record.devices)
    ]


def node_views(
    members: Mapping[str, Member],
    now: float,
    *,
    own_id: str,
    routes: Mapping[str, Route | None],
    refused: str,
    plan: Plan | None = None,
) -> list[NodeView]:
    """Return a view of each member, sorted by name. `refused` says why others reject this node."""
    this_node = members.get(own_id)
    links = this_node.record.links if this_node else ()
    bandwidths = {link.peer: link.bandwidth_gbs for link in links}
    views = []
    too_small_reasons = find_undersized_nodes(plan) if plan else {}
    used_bytes = used_bytes_by_device(plan)
    for peer, member in members.items():
        record = member.record
        route = routes.get(peer)
        is_offline = not member.is_live
        # Show one of these: the node's own problem, else its rejection, else that it is too small.
        problem = record.problem
        if not problem and peer == own_id:
            problem = refused
        if not problem and not is_offline and not record.stages:
            problem = too_small_reasons.get(peer, "")
        problems = (
            *_list_problems(record, members, plan),
            *_explain_exclusion_by_fixed_layers(plan, peer),
            *_format_faults(record),
        )
        view = NodeView(
            id=record.id,
            name=record.name,
            state=member.state,
            device=_first_device_label(record),
            memory_gib=round(record.memory / GIB, 6),
            stages=[] if is_offline else list(record.stages),
            heads=[] if is_offline else list(record.heads),
            problem=with_lines(*problems, problem),
            since=round(now - member.since, 3),
            silent=member.state == "dead" and not member.vanished,
            started=record.started_at,
            rtt_ms=None if is_offline or member.rtt is None else round(member.rtt * 1000, 3),
            connected=peer in routes or peer == own_id,
            path=route.path if route else "",
            through=route.relay if route else "",
            relay=record.relay,
            unreachable=find_unreachable(peer, members),
            version=record.pxd,
            tflops=record.devices[0].tflops if record.devices else 0.0,
            bandwidth_gbs=record.devices[0].bandwidth if record.devices else 0.0,
            running=0 if is_offline else record.num_running,
            waiting=0 if is_offline else sum(head.requests.waiting for head in record.heads),
            link_gbs=None if is_offline else round(bandwidths.get(peer, 0.0), 6) or None,
            shutdown_wait=None if is_offline else record.shutdown_wait,
            shares_api=record.shares_api,
            drained=record.is_drained,
            drain_forced=record.drain == "forced",
            drained_until=record.drained_until or None,
            drain_blocked_by=[] if is_offline else find_models_blocking_drain(peer, plan, members),
            fixed_layers=record.fixed_layers,
            max_requests=record.max_requests or None,
            endpoint=not record.devices,
            leaving=record.is_leaving and not is_offline,
            restarting=record.departure == "restart",
            quarantined=[quarantine.model for quarantine in record.quarantined],
            slowdown=record.slowdown,
            files=[] if is_offline else [held.name for held in record.models],
            free_disk=record.free_disk_bytes,
            faults=_format_faults(record),
            resumed_answers=record.num_resumed_answers,
            devices=_device_views(record, {} if is_offline else used_bytes),
            lost_answers=None if is_offline else record.lost_answers,
        )
        views.append(view)
    return sorted(views, key=lambda node: (node.name, node.id))


def _list_problems(record: NodeRecord, members: Members, plan: Plan | None) -> list[str]:
    """Say what keeps a node from doing its part, and what to do about it."""
    # A failure that keeps a model from serving is shown with that model, and only there.
    explained = _list_failed_models(plan)
    outcome = f"Plans for it leave out {record.name} for now"
    retry = f"Let it try again: `pxd resume {shlex.quote(record.name)}`"
    problems = [
        explain_failures(entry.model, [entry.failure], members, outcome=outcome, retry=retry)
        for entry in record.quarantined
        if entry.model not in explained
    ]
    # The downgrades of a loaded model are shown with its stage instead.
    explained |= {report.model for report in record.stages}
    explained |= {entry.model for entry in record.quarantined}
    problems += [
        with_lines(
            describe_failure(entry.model, entry.failure),
            "Plans for it avoid that engine",
            retry,
        )
        for entry in record.downgrades
        if entry.model not in explained
    ]
    if record.slowdown and not any(report.slowdown for report in record.stages):
        problems.append(
            f"it was {record.slowdown:g} times slower than usual; plans assume that for a while"
        )
    return problems


def _list_failed_models(plan: Plan | None) -> set[str]:
    if plan is None:
        return set()
    causes = {model.name: model.cause for model in plan.models} | plan.pending
    names = {name for name, cause in causes.items() if cause and cause.failures}
    return names | {plan.failed_switch.model} if plan.failed_switch else names


def failed_switch_view(plan: Plan | None, members: Members) -> FailedSwitchView | None:
    if plan is None or (switch := plan.failed_switch) is None:
        return None
    return FailedSwitchView(
        model=switch.model,
        restored=switch.restored,
        reason=explain_failed_switch(switch, members),
        pin_stamp=switch.pin_stamp,
    )


def _format_faults(record: NodeRecord) -> list[str]:
    messages = []
    for fault in record.faults:
        repeats = f", {fault.count} times recently" if fault.count > 1 else ""
        messages.append(f"{fault.model}{repeats}: {fault.reason}")
    return messages


def with_speeds(views: list[ModelView], idle: Snapshot, members: Members) -> list[ModelView]:
    """Add to a plan's views the measured speeds, the machines that a model could not lose, and the
    price of an agent's context. Call it in a thread: it runs the planner."""
    if (plan := idle.plan) is None:
        return views
    return [
        msgspec.structs.replace(
            view,
            metrics=[] if model.encoder else collect_pipeline_speeds(model, members),
            cannot_lose=find_essential_nodes(model, plan, members),
            agent_context_price=estimate_context_price(model, idle, AGENT_CONTEXT, view.context),
        )
        for view, model in zip(views, plan.models, strict=True)
    ]


def unplanned_views(cluster: Cluster) -> list[ModelView]:
    """Show the models that are wanted, and that the plan does not have."""
    return [
        ModelView(
            name=name,
            state=status.state,
            cause=status.cause.code if status.cause else None,
            reason=explain_cause(status.cause, name, cluster.members),
            absent=status.cause.machines if status.cause else (),
            failures=status.cause.failures if status.cause else (),
            layers=0,
            pipelines=[],
            requests=count_requests(ModelPlan(name=name), cluster.members),
            on_demand=name not in cluster.choice.names,
        )
        for name, status in cluster.statuses().items()
        if cluster.get_model_plan(name) is None
    ]


def with_offline_reasons(views: list[ModelView], cluster: Cluster) -> list[ModelView]:
    """Where a model needs an offline machine, say so instead of what has failed since."""
    offline = offline_models(cluster)

    def with_reason(view: ModelView) -> ModelView:
        missing = find_missing_machines(cluster, view.name)
        if missing is None:
            return view
        # Without its files, more memory would not help.
        state = "failed" if view.state == "no_memory" and view.name in offline else view.state
        return msgspec.structs.replace(
            view, state=state, reason=missing.reason, absent=missing.names
        )

    return [with_reason(view) for view in views]


def model_views(
    plan: Plan | None,
    members: Members,
    capabilities: Mapping[str, list[str]] | None = None,
    earlier: Mapping[str, int] | None = None,
    uses: Mapping[str, ModelUse] | None = None,
    now: float = 0.0,
) -> list[ModelView]:
    """Return a view of each planned model, without speeds; `with_speeds` adds those.

    The mappings are by model name. `capabilities` has those that the plan does not show, and
    `earlier` a context that the model had before. `now` is on the clock of `uses`.
    """
    views = []
    for model in plan.models if plan else ():
        status = model_status(model, members)
        state = status.state
        use = (uses or {}).get(model.name, ModelUse())
        limits = context_limits(model, members)
        earlier_context = (earlier or {}).get(model.name, 0)
        context_note = ""
        if not lacks_served_context(model, plan):
            context_note = explain_context(model, plan, members, earlier_context)
        expires = model.on_demand and use.keep_alive < math.inf
        idle_s = 0.0 if use.is_busy or state != "serving" else now - use.used_at
        views.append(
            ModelView(
                on_demand=model.on_demand,
                keep_alive=use.keep_alive if expires else None,
                expires_in=round(max(0.0, use.keep_alive - idle_s), 1) if expires else None,
                name=model.name,
                state=state,
                reason=explain_cause(status.cause, model.name, members),
                cause=status.cause.code if status.cause else None,
                is_paused=model.awaits_sleeper
                and bool(status.cause and status.cause.lack == "conversation"),
                absent=_list_absent(model.name, status, plan, members),
                failures=status.cause.failures if status.cause else (),
                shortage=explain_missing_memory(status.cause, model.name, members),
                layers=model.layers,
                context=listed_context(model, plan, members),
                max_context=model.max_context,
                context_note=context_note,
                context_warning=is_too_short_for_agents(model, limits.advertised),
                options=model.options,
                source=model.source,
                size=_weight_bytes(model),
                native_context=model.spec.context,
                can_extend_context=_can_extend_context(model, members),
                capabilities=_capabilities(
                    model, members, (capabilities or {}).get(model.name, [])
                ),
                why_no_images=explain_no_images(model, members),
                vision_memory=model.cost.vision_bytes if model.cost else 0,
                pipelines=[_stage_views(pipeline, members) for pipeline in model.pipelines],
                kv=[
                    _kv_view(pipeline, members) for pipeline in model.pipelines if not model.encoder
                ],
                spares=_spare_views(model, members),
                retiring=[_stage_views(pipeline, members) for pipeline in model.retiring],
                warning=_model_warnings(model, members),
                decode_mismatch=_explain_decode_mismatch(model, members),
                degraded=explain_degraded(model.name, plan, members),
                requests=count_requests(model, members),
                queue_remedies=list_queue_remedies(model, members),
                standby=standby_views(model, members),
                speculation=_speculation_view(model, members),
                lacks=list_limitations(model, members),
            )
        )
    return views


def _list_absent(
    name: str, status: ModelStatus, plan: Plan | None, members: Members
) -> tuple[str, ...]:
    if status.state != "serving":
        return status.cause.machines if status.cause else ()
    if plan is None or not plan.lacks_of(name):
        return ()
    return find_absent_machines(plan.preferred[name].machines, members)


def _spare_views(model: ModelPlan, members: Members) -> list[SpareView]:
    # The plan keeps the spares of absent nodes, which may return with them.
    return [
        SpareView(node=spare.node, start=spare.start, end=spare.end, device=spare.device)
        for spare in model.spares
        if spare.node in members and members[spare.node].state == "alive"
    ]


def _capabilities(model: ModelPlan, members: Members, extra: list[str]) -> list[str]:
    """Return what a model can do. An embedding model or a reranker has only that capability."""
    if model.encoder:
        return [model.encoder]
    # Only its files tell that a decoder is made for embeddings.
    for member in members.values():
        for stored in member.record.models:
            is_same_model = (stored.name, stored.revision) == (
                model.name,
                model.spec.revision,
            )
            if is_same_model and (task := encoder_task_from_capabilities(stored.capabilities)):
                return [task]
    supports_images = model.spec.is_known and not explain_no_images(model, members)
    tools = [] if model.spec.tools.is_refused else ["tools"]
    vision = ["vision"] if supports_images else []
    return ["completion", *tools, *extra, *vision]


def _can_extend_context(model: ModelPlan, members: Members) -> bool:
    """Whether pxd knows a RoPE scaling for the model's family and native context."""
    for member in members.values():
        for stored in member.record.models:
            if stored.name == model.name and stored.details.family:
                return model.spec.context in family_of(stored.details.family).yarn
    return False


def _weight_bytes(model: ModelPlan) -> int:
    if model.replan_inputs is None:
        return 0
    cost = model.replan_inputs.inputs.model
    return cost.file_bytes + (cost.vision.weight_bytes if cost.vision else 0)


def _model_warnings(model: ModelPlan, members: Members) -> str:
    warnings = [pipeline_status(pipeline, members).warning for pipeline in model.all_pipelines]
    copies = (
        copy for member in members.values() if member.is_live for copy in member.record.models
    )
    fallbacks = {(copy.name, copy.revision) for copy in copies if copy.is_fallback}
    if (model.name, model.spec.revision) in fallbacks:
        warnings.append(
            "it runs an earlier revision until the online machines have all of its update; "
            f"`pxd pull {shlex.quote(model.name)}` fetches that"
        )
    return " | ".join(dict.fromkeys(filter(None, warnings)))


def _explain_decode_mismatch(model: ModelPlan, members: Members) -> str:
    mismatches = list_decode_mismatches(model.all_pipelines, members)
    return explain_ignored_mismatches(model.name, mismatches) if mismatches else ""


def _explain_exclusion_by_fixed_layers(plan: Plan | None, node: str) -> list[str]:
    """Explain which served models `--layers` keeps a node out of."""
    notes = []
    for model in plan.models if plan else ():
        # A model without pipelines reports a shortage instead.
        if (
            not model.pipelines
            or model.replan_inputs is None
            or not has_fixed_layers(model.replan_inputs.inputs)
        ):
            continue
        is_offered = any(offer.node == node for offer in model.replan_inputs.inputs.offers)
        is_used = any(node in pipeline.nodes for pipeline in model.pipelines)
        stands_by = any(standby.node == node for standby in model.standby)
        if is_offered and not (is_used or stands_by):
            notes.append(
                f"it holds none of {model.name}: only machines whose `--layers` together cover a "
                "model do"
            )
    return notes


def _speculation_view(model: ModelPlan, members: Members) -> SpeculationView | None:
    for pipeline in model.pipelines:
        speeds = head_report(pipeline, members).speeds
        status = pipeline_status(pipeline, members)
        has_mtp = status.is_ready and not status.why_no_drafter
        if has_mtp or speeds.tokens_per_step > 1:
            return SpeculationView(tokens_per_step=round(speeds.tokens_per_step, 2), mtp=has_mtp)
    return None


def _stage_views(pipeline: PipelinePlan, members: Members) -> list[PipelineStageView]:
    states = pipeline_status(pipeline, members).states
    return [
        PipelineStageView(
            node=stage.node,
            start=stage.start,
            end=stage.end,
            state=state,
            device=stage.device,
            host_layers=stage.host_layers,
        )
        for stage, state in zip(pipeline.stages, states, strict=True)
    ]


def _kv_view(pipeline: PipelinePlan, members: Members) -> KvView:
    head = members.get(pipeline.head)
    kv = head_report(pipeline, members).kv if head and head.is_live else KvUsage(0, 0, 0)
    return KvView(
        total=kv.total_blocks,
        free=kv.free_blocks,
        cached=kv.cached_blocks,
        block_tokens=BLOCK_TOKENS,
    )
