"""Says what a drain costs, until when it lasts, and why it cannot finish."""

import shlex
from datetime import datetime

from pxd.api_types.operations import DrainCost, ModelDrainCost
from pxd.api_types.status import ClusterStatus, NodeView
from pxd.views.formats import format_estimate, format_list, pluralize, sanitize
from pxd.views.messages import first_line, with_lines

NOTABLE_SLOWDOWN = 1.2
"""Smaller differences are within the error of the estimate."""


def format_until_suffix(end: float | None) -> str:
    """Format a timestamp as " until 14:30" in local time; empty for None.

    The date is included unless it is today.
    """
    if end is None:
        return ""
    time = datetime.fromtimestamp(end)
    day = "" if time.date() == datetime.now().date() else f"{time:%b} {time.day}, "
    return f" until {day}{time:%H:%M}"


def format_node_argument(name: str, peer: str, status: ClusterStatus) -> str:
    """Return the NODE argument, with a leading space: the name if unique, else the peer id."""
    is_unique = sum(node.name == name for node in status.nodes) <= 1
    return f" {shlex.quote(sanitize(name))}" if is_unique else f" {sanitize(peer)}"


def describe_drain_cost(cost: DrainCost) -> str:
    name = sanitize(cost.node.name or cost.node.id)
    if not cost.models:
        return f"Draining {name} changes no loaded model."
    lines = (line for model in cost.models for line in _describe_model_cost(model))
    return "\n  ".join([f"Draining {name} has these effects:", *lines])


def explain_refused_drain(cost: DrainCost, status: ClusterStatus) -> str:
    """Explain why a drain does not begin, and what forcing it would cost."""
    name = sanitize(cost.node.name or cost.node.id)
    who = format_node_argument(cost.node.name, cost.node.id, status)
    models = format_list(map(sanitize, cost.blocked_by))
    return with_lines(
        f"{name} was not drained, and nothing has changed: the other machines cannot take over "
        f"{models} without a loss. A forced drain would have these effects",
        *(line for model in cost.models for line in _describe_model_cost(model)),
        f"Drain it anyway: `pxd drain --force{who}`",
    )


def _describe_model_cost(cost: ModelDrainCost) -> list[str]:
    """Return one sentence for each effect."""
    name = sanitize(cost.name)
    machines = format_list(map(sanitize, cost.machines)) or "the other machines"
    if cost.outcome == "stops":
        return [f"{name} stops until the drain ends, and its requests fail."]
    if cost.outcome == "unloads":
        return [f"{name} is unloaded, and the other machines cannot load it again."]
    if cost.outcome == "stays":
        replicas = pluralize(cost.lost_replicas, "replica")
        loss = f" loses {replicas}, and" if cost.lost_replicas else ""
        lines = [f"{name}{loss} keeps serving on {machines}."]
    else:
        meanwhile = "Requests pause while it loads" if cost.pauses else "It serves meanwhile"
        lines = [f"{name} moves to {machines}. {meanwhile}. Its cached prompts are computed again."]
    if cost.fetching:
        lines.append(
            f"Layers of {name} are first copied to {format_list(map(sanitize, cost.fetching))}."
        )
    if cost.new_context < cost.old_context:
        lines.append(
            f"The context of {name} shrinks from {cost.old_context:,} to about "
            f"{cost.new_context:,} tokens."
        )
    if cost.loses_images:
        lines.append(f"{name} can no longer see images.")
    if cost.slowdown >= NOTABLE_SLOWDOWN:
        lines.append(f"{name} takes about {format_estimate(cost.slowdown)} times as long.")
    return lines


def explain_blocked_drain(node: NodeView, status: ClusterStatus) -> str:
    """Explain why a node's drain cannot finish."""
    name = sanitize(node.name)
    models = [model for model in status.models if model.name in node.drain_blocked_by]
    names = format_list(sanitize(model.name) for model in models)
    shortages = [sanitize(first_line(model.shortage)) for model in models if model.shortage]
    return with_lines(
        f"{name} cannot finish draining: the other machines cannot take over {names}",
        f"Without {name}, {shortages[0]}" if shortages else "",
    )


def list_drain_remedies(node_argument: str) -> list[str]:
    return [
        f"Free the memory anyway: `pxd drain --force{node_argument}`",
        f"Or cancel the drain: `pxd resume{node_argument}`",
    ]
