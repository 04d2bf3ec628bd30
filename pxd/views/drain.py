"""Says until when a machine is drained, and why its drain cannot finish."""

import shlex
from datetime import datetime

from pxd.api_types.status import ClusterStatus, NodeView
from pxd.views.formats import format_list, sanitize
from pxd.views.messages import first_line, with_lines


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


def explain_blocked_drain(node: NodeView, status: ClusterStatus) -> str:
    """Explain why a node's drain cannot finish, and what to do."""
    name = sanitize(node.name)
    who = format_node_argument(node.name, node.id, status)
    models = [model for model in status.models if model.name in node.drain_blocked_by]
    names = format_list(sanitize(model.name) for model in models)
    shortages = [sanitize(first_line(model.shortage)) for model in models if model.shortage]
    return with_lines(
        f"{name} cannot finish draining: the other machines cannot take over {names}",
        f"Without {name}, {shortages[0]}" if shortages else "",
        *list_drain_remedies(who),
    )


def list_drain_remedies(node_argument: str) -> list[str]:
    return [
        f"Free the memory anyway: `pxd drain --force{node_argument}`",
        f"Or cancel the drain: `pxd resume{node_argument}`",
    ]
