"""Lets a model on demand return to the placement that holds its conversation (rule 5 of README.md).

Each stage saves the KV of its own layers. If a model is cut differently to fit beside another one,
none of that KV fits, and an agent waits minutes while its conversation is read again. A smaller
model that is idle reloads in seconds, so it is cheaper to evict that one. A larger one stays: it
may be an agent's, which is idle only while a tool runs.

This module only holds the model to its placement. `residency.py` then finds that the idle model
does not fit beside it, and evicts it by the usual rules.
"""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from pxd.cluster.plan_memory import planned_context
from pxd.control.fit_planner import FitPlanner
from pxd.control.several_models import PlanRequest, placed_at
from pxd.control.snapshot import Snapshot
from pxd.control.timers import Timers

ALTERNATION_S = 300.0
"""A model is evicted for another's conversation at most once in this time. If it is in the way
again so soon, the two are used in turn. A new cut then costs less than two loads for every turn."""


def find_recently_evicted(snapshot: Snapshot, timers: Timers) -> set[str]:
    """Return the models that have made room for a conversation within `ALTERNATION_S`.

    Call this in every `reconcile`, as it keeps their timers running while they are not loaded.
    """
    return {
        name
        for name in snapshot.preferred
        if timers.is_counting_down(("made room", name), ALTERNATION_S)
    }


def hold_to_conversation(
    variants: Sequence[PlanRequest],
    all_requests: Mapping[str, PlanRequest],
    recently_evicted: set[str],
    snapshot: Snapshot,
    timers: Timers,
) -> PlanRequest | None:
    """Return a request that only the placement with a model's long conversation satisfies.

    Args:
        variants: The model's requests, of which the first has the vision encoder.
        all_requests: One request for each wanted model.
        recently_evicted: The result of `find_recently_evicted`.

    Returns:
        None if the model is to be planned as usual: it waits for no memory, has no such placement,
        or could not serve there even without the smaller idle models.
    """
    name = variants[0].model.name
    use = snapshot.usage_of(name)
    preferred = snapshot.preferred.get(name)
    others = [other for other in all_requests if other not in (name, *snapshot.choice.names)]
    if name in snapshot.choice.names or not use.waiting or not others:
        return None
    if preferred is None or preferred.is_void or not preferred.has_long_conversation:
        return None
    request = variants[0 if preferred.has_images else -1]
    if (model := snapshot.model(name)) and model.pipelines:
        is_in_place = request.current_plan and model.placements == (preferred.placement,)
        if not is_in_place or planned_context(model) >= use.context_needed:
            return None
    held = replace(placed_at(request, (preferred.placement,)), must_stay=True)

    stopped = {old.name for old in snapshot.models if old.state == "stopped" and old.name != name}
    contexts = {name: max(use.context_needed, preferred.context)}
    for other in others:
        other_use = snapshot.usage_of(other)
        is_smaller = sum(all_requests[other].model.spec.cost.layer_bytes) < preferred.weight_bytes
        may_evict = is_smaller and not other_use.is_busy and other not in recently_evicted
        if not may_evict and other not in stopped:
            contexts[other] = other_use.context_needed
    if not FitPlanner({**all_requests, name: held}, snapshot, timers).fits(contexts):
        return None
    for other in stopped:
        timers.keep_running(("made room", other))
    return held
