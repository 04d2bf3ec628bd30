"""Merges the nodes' reports into a `ModelSpec`: which of them run a model, and where it can split.

The leader sends a `SpecQuery` to one node of each kind of `software`, since nodes with the same
software give the same answer. This module only lists the queries; their answers arrive in a later
snapshot. An answer `is_known` if that software could describe the model, and its one `support`
entry says whether the software runs it.

A cut is a layer index at which the model may be split into stages (`ModelCost.splits`).
"""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from pxd.cluster.causes import MAX_SOFTWARE, Cause, Support
from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.model_spec import ModelSpec, Revision
from pxd.cluster.pipeline_status import Members
from pxd.cluster.plans import ModelPlan
from pxd.control.inputs import inputs_from_members, nodes_by_software
from pxd.control.snapshot import Snapshot, SpecQuery
from pxd.planning.capacity import max_replicas
from pxd.planning.model import ModelCost, with_larger_sizes
from pxd.wire import ModelOptions


class Description(msgspec.Struct, frozen=True):
    """A model's `spec` for these `options`, or the `cause` if there is none."""

    options: ModelOptions
    queries: list[SpecQuery]
    spec: ModelSpec = ModelSpec()
    cause: Cause | None = None


def describe(name: str, snapshot: Snapshot) -> Description:
    """Describe a model as its executors do, without the cuts that a node has rejected since."""
    description = _describe_from_answers(name, snapshot)
    spec = description.spec
    rejected = {
        cut.layer
        for member in snapshot.members.values()
        for cut in member.record.rejected_cuts
        if cut.files_digest == spec.files_digest
    }
    if not rejected:
        return description

    def narrowed(cost: ModelCost) -> ModelCost:
        return replace(cost, splits=tuple(cut for cut in cost.splits if cut not in rejected))

    with_vision = narrowed(spec.cost_with_vision) if spec.cost_with_vision else None
    return replace(
        description, spec=replace(spec, cost=narrowed(spec.cost), cost_with_vision=with_vision)
    )


def _describe_from_answers(name: str, snapshot: Snapshot) -> Description:
    """Describe a model from the executors' answers so far, and list the queries to send.

    A loaded model keeps the spec of the current plan, so a new leader need not wait for answers.
    """
    options = snapshot.settings.for_model(name).options
    members = snapshot.members
    leader_software = members[snapshot.leader].record.software
    kinds = sorted(nodes_by_software(members), key=lambda kind: (kind != leader_software, kind))
    variant = ModelOptions(context=options.context, kv_bits=options.kv_bits)
    revision = snapshot.settings.revision_of(name)
    queries = {kind: SpecQuery(name, kind, variant, revision) for kind in kinds}
    answers = {kind: snapshot.specs[q] for kind, q in queries.items() if q in snapshot.specs}
    current = _discard_if_outdated(snapshot.model(name), revision)
    if current and (current.all_pipelines or current.spares) and _is_same_variant(current, options):
        # The model is loaded. Ask only the kinds that are not yet known to run it.
        spec = current.spec
        able = {entry.software for entry in spec.support if entry.can_run}
        to_ask = [query for kind, query in queries.items() if kind not in able and spec.support]
        return Description(options, to_ask, _merge_specs(name, spec, answers, current, members))
    # The spec builds on the answer of the first kind that has not refused the model. The others are
    # asked later, and can then fetch the model's small files from that node.
    base_kind = next(
        (kind for kind in kinds if kind not in answers or answers[kind].is_known), None
    )
    if base_kind is None and kinds:
        # Every kind has refused.
        support = tuple(answers[kind].support[0] for kind in kinds)[:MAX_SOFTWARE]
        return Description(
            options, [*queries.values()], cause=Cause("unsupported", support=support)
        )
    to_ask = [query for kind, query in queries.items() if base_kind in answers or kind == base_kind]
    # An answer is kept only while its query is listed.
    to_ask += [queries[kind] for kind in answers]
    if base_kind is not None and len(answers) == len(kinds):
        return Description(
            options, to_ask, _merge_specs(name, answers[base_kind], answers, current, members)
        )
    if current is not None:
        # Answers are missing. Meanwhile the model keeps its old spec and options.
        return Description(current.options, to_ask, current.spec)
    return Description(options, to_ask, cause=Cause("describing" if kinds else "no-executor"))


def _discard_if_outdated(model: ModelPlan | None, revision: Revision) -> ModelPlan | None:
    """Return `model` if it was planned with the files of `revision`, else None (it is outdated)."""
    is_valid = model and model.spec.is_known and revision.matches(model.spec.revision)
    return model if is_valid else None


def _is_same_variant(model: ModelPlan, options: ModelOptions) -> bool:
    return model.options.variant(model.spec.context) == options.variant(model.spec.context)


def _merge_specs(
    name: str,
    spec: ModelSpec,
    answers: Mapping[str, ModelSpec],
    current: ModelPlan | None,
    members: Members,
) -> ModelSpec:
    """Add the `answers` of other software to `spec`, and keep only the cuts that all who run the
    model allow. The cuts of the `current` pipelines stay."""
    if not spec.support:
        return spec
    cost = spec.cost
    with_vision = spec.cost_with_vision
    kinds = {member.record.software for member in members.values()}
    support = {entry.software: entry for entry in spec.support if entry.can_run}
    if kinds.isdisjoint(support):
        # No node has the software that gave this spec any more, so its refusals are stale.
        cost = replace(cost, refusals=())
        if with_vision is not None:
            with_vision = replace(with_vision, refusals=())
    pipelines = (
        current.pipelines if current and current.spec.fingerprint == spec.fingerprint else ()
    )
    cuts_in_use = {stage.end for pipeline in pipelines for stage in pipeline.stages} - {cost.layers}
    cuts_in_use |= {stage.start for pipeline in pipelines for stage in pipeline.stages} - {0}
    for software, answer in sorted(answers.items()):
        if software in support:
            continue
        support[software] = answer.support[0]
        if not answer.is_known:
            continue
        narrowed = _merge_costs(cost, answer.cost)
        same_software = {
            node: member for node, member in members.items() if member.record.software == software
        }
        inputs = inputs_from_members(name, narrowed, same_software)
        # Giving up all cuts is worth it only for a node that holds the whole model.
        fits_one_device = any(
            max_replicas([offer], narrowed, inputs.settings) for offer in inputs.offers
        )
        loses_all_cuts = bool(cost.splits) and not narrowed.splits
        if (fits_one_device or not loses_all_cuts) and cuts_in_use <= {*narrowed.splits}:
            cost = narrowed
            if other := answer.cost_with_vision:
                with_vision = _merge_costs(with_vision, other) if with_vision else other
        else:
            # Keep the cuts, and do without the nodes that have this software.
            support[software] = Support(software, "other-cuts", answer.why_unsplit)
    # Until they have answered a new leader, those that did not run it keep their reasons.
    support = {entry.software: entry for entry in spec.support if entry.software in kinds} | support
    # If the list is too long, drop the software that no node has any more.
    ranked = sorted(support.values(), key=lambda entry: (entry.software not in kinds, entry))
    return replace(
        spec,
        cost=cost,
        cost_with_vision=with_vision,
        why_no_images=None if with_vision else spec.why_no_images,
        support=tuple(ranked[:MAX_SOFTWARE]),
    )


def _merge_costs(cost: ModelCost, other: ModelCost) -> ModelCost:
    """Merge two executors' costs of a model, keeping only the cuts that both allow.

    Executors that send different values across a cut have no cuts in common.
    """
    same_shape = (cost.layers, cost.hidden_size) == (other.layers, other.hidden_size)
    common = {*cost.splits} & {*other.splits} if same_shape else set()
    if cost.layers == other.layers:
        cost = with_larger_sizes(cost, other)
    refused = {refusal.executor: refusal for refusal in (*other.refusals, *cost.refusals)}
    shardings = dict((*other.shardings, *cost.shardings))
    return replace(
        cost,
        # The kind "" stands for any executor.
        shardings=tuple(
            (kind, shardings[kind]) for kind in ("", *EXECUTOR_KINDS) if kind in shardings
        ),
        splits=tuple(sorted(common)),
        refusals=tuple(sorted(refused[kind] for kind in refused.keys() & EXECUTOR_KINDS)),
    )
