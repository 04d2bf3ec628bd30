"""Puts into words why a model does not fit."""

from collections.abc import Mapping
from typing import assert_never

from pxd.planning.model import Shortage
from pxd.units import layer_range
from pxd.views.formats import GIB, listed


def explain_shortage(
    shortage: Shortage, names: Mapping[str, str], layer_limit: str = "`--max-layers`"
) -> str:
    """What is missing, and which options would help. `names` are those of nodes, by id."""
    clauses = [_missing(shortage, names.get(shortage.node, shortage.node), layer_limit)]
    if shortage.fitting_context:
        clauses.append(f"`--context {shortage.fitting_context}` would fit")
    if shortage.fits_without_vision:
        clauses.append("it would fit with `--no-vision`")
    elif shortage.vision_bytes:
        clauses.append(f"`--no-vision` saves {in_gib(shortage.vision_bytes)[0]} of that")
    return "it must fit on one node; on the largest, " * shortage.one_node + "; ".join(clauses)


def _missing(shortage: Shortage, node: str, layer_limit: str) -> str:
    layers, several = shortage.layers, shortage.nodes > 1
    nodes = f"the {shortage.nodes} nodes" if several else "the node"
    offer = f"{nodes} offer{'s' * (not several)}"
    left = f"{shortage.missing_layers} of {layers} layer{'s' * (layers > 1)}"
    needs, has, lacks = _format_sizes(shortage)
    needs += " of memory"
    needs += f" for a context of {shortage.context:,} tokens" if shortage.context else ""
    ranges = listed([layer_range(*each) for each in shortage.ranges], 4)
    given = f"{node} has `--layers` {ranges}"
    match shortage.code:
        case "memory" if not shortage.nodes:
            return f"the model needs {needs} and no node offers any"
        case "memory":
            return f"the model needs {needs}, {offer} {has}: {lacks} short"
        case "max-layers":
            limited = f"{nodes} {'are' if several else 'is'} limited to {shortage.allowed_layers}"
            return f"{left} do not fit: {limited} by {layer_limit}"
        case "division":
            return (
                f"the model needs {needs} and {offer} {has}, but {left} ({lacks}) do not fit, "
                "however it is split"
            )
        case "order":
            return "the nodes of water_fill_only cannot hold the model in this order"
        case "layers-missing":
            return (
                f"the machines' `--layers` leave out {ranges} of its {layers} layers; assign "
                "those to a machine with `--layers`, or start all nodes without that option"
            )
        case "layers-beyond":
            return f"{given}, but the model's last layer is {layers}"
        case "layers-cut":
            return f"{given}, but the model cannot be split there"
        case "layers-limit":
            return f"{given}, but its {layer_limit} allows only {shortage.allowed_layers}"
        case "layers-memory":
            return f"{given}, which need {needs}; it offers {has}: {lacks} short"
        case "layers-overlap":
            return (
                "the machines' `--layers` overlap; each range must start where the previous one "
                "ends"
            )
        case _:
            assert_never(shortage.code)


def _format_sizes(shortage: Shortage) -> tuple[str, str, str]:
    """What is needed, offered and missing. The offer is the one that the table of nodes shows."""
    total, free = shortage.offered_bytes, shortage.free_bytes
    needs, _, lacks = in_gib(shortage.needed_bytes, free, shortage.missing_bytes)
    has, left = (rounded_like(size, lacks) for size in (total, free))
    return needs, has if has == left else f"{has}, of which other models leave {left}", lacks


def rounded_like(size: int, other: str) -> str:
    """A size in GiB, rounded to the nearest number with as many decimals as `other` has."""
    decimals = len(other.removesuffix(" GiB").partition(".")[2])
    return f"{size / GIB:.{decimals}f} GiB"


def in_gib(*sizes: int) -> list[str]:
    """Sizes in GiB, all with as many decimals as the smallest needs for two significant digits.
    They are rounded up, so that adding what is said to be missing is enough."""
    smallest = min((size for size in sizes if size), default=GIB) / GIB
    exponent = int(f"{smallest:.1e}".partition("e")[2])
    decimals = min(9, max(1, 1 - exponent))
    scale = 10**decimals
    return [f"{-(-size * scale // GIB) / scale:.{decimals}f} GiB" for size in sizes]
