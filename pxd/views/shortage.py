"""Puts into words why a model does not fit."""

from collections.abc import Mapping
from decimal import Decimal
from typing import assert_never

from pxd.planning.model import Shortage
from pxd.units import cdiv, format_layer_range
from pxd.views.formats import GIB, format_list


def explain_shortage(
    shortage: Shortage,
    names: Mapping[str, str],
    layer_limit: str = "`--max-layers`",
    context_option: str = "--context",
) -> str:
    """Say what is missing, and which options would help. `names` maps node ids to names."""
    clauses = [_explain_missing(shortage, names.get(shortage.node, shortage.node), layer_limit)]
    if shortage.fitting_context:
        clauses.append(f"`{context_option} {shortage.fitting_context}` would fit")
    if shortage.fits_without_vision:
        clauses.append("it would fit with `--no-vision`")
    elif shortage.vision_bytes:
        clauses.append(
            f"`--no-vision` saves {format_gib_rounded_up(shortage.vision_bytes)[0]} of that"
        )
    prefix = "it must fit on one machine; on the largest, " if shortage.one_node else ""
    return prefix + "; ".join(clauses)


def _explain_missing(shortage: Shortage, node: str, layer_limit: str) -> str:
    num_layers = shortage.layers
    several = shortage.nodes > 1
    nodes = f"the {shortage.nodes} machines" if several else "the machine"
    nodes_offer = f"{nodes} offer" if several else f"{nodes} offers"
    noun = "layers" if num_layers > 1 else "layer"
    missing_layers = f"{shortage.missing_layers} of {num_layers} {noun}"
    needed, offered, missing = _format_sizes(shortage)
    needed += " of memory"
    if shortage.context:
        needed += f" for a context of {shortage.context:,} tokens"
    if shortage.weight_bytes:
        needed += f" ({_itemize_need(shortage)})"
    ranges = format_list([format_layer_range(start, end) for start, end in shortage.ranges], 4)
    fixed_layers = f"{node} has `--layers` {ranges}"
    match shortage.code:
        case "memory" if not shortage.nodes:
            return f"the model needs {needed} and no machine offers any"
        case "memory" | "division":
            return f"the model needs {needed}, {nodes_offer} {offered}: {missing} short"
        case "max-layers":
            limited = f"{nodes} {'are' if several else 'is'} limited to {shortage.allowed_layers}"
            return f"{missing_layers} do not fit: {limited} by {layer_limit}"
        case "order":
            return "the machines of water_fill_only cannot hold the model in this order"
        case "layers-missing":
            return (
                f"the machines' `--layers` leave out {ranges} of its {num_layers} layers; assign "
                "those to a machine with `--layers`, or start pxd everywhere without that option"
            )
        case "layers-beyond":
            return f"{fixed_layers}, but the model's last layer is {num_layers}"
        case "layers-cut":
            return f"{fixed_layers}, but the model cannot be split there"
        case "layers-limit":
            return f"{fixed_layers}, but its {layer_limit} allows only {shortage.allowed_layers}"
        case "layers-memory":
            return f"{fixed_layers}, which need {needed}; it offers {offered}: {missing} short"
        case "layers-overlap":
            return (
                "the machines' `--layers` overlap; each range must start where the previous one "
                "ends"
            )
        case _:
            assert_never(shortage.code)


def _round_sizes(shortage: Shortage) -> tuple[Decimal, Decimal]:
    """Return the free and the missing GiB. The need is shown as their sum, so the three agree."""
    _, text = format_gib_rounded_up(shortage.free_bytes, shortage.missing_bytes)
    missing = Decimal(text.removesuffix(" GiB"))
    return Decimal(shortage.free_bytes / GIB).quantize(missing), missing


def _format_sizes(shortage: Shortage) -> tuple[str, str, str]:
    """Format the needed, offered and missing memory. The offer matches the table of nodes."""
    free, missing = _round_sizes(shortage)
    offered = Decimal(shortage.offered_bytes / GIB).quantize(missing)
    others = f", of which other models leave {free:f} GiB" if free != offered else ""
    return f"{free + missing:f} GiB", f"{offered:f} GiB{others}", f"{missing:f} GiB"


def _itemize_need(shortage: Shortage) -> str:
    """Say what the needed GiB are for. The largest part absorbs the rounding."""
    free, missing = _round_sizes(shortage)
    sizes = {
        "for weights": shortage.weight_bytes,
        "for context": shortage.kv_bytes,
        "for pxd and its engines": shortage.overhead_bytes,
    }
    sizes["lost in splitting"] = shortage.needed_bytes - sum(sizes.values())
    parts = {purpose: Decimal(size / GIB).quantize(missing) for purpose, size in sizes.items()}
    largest = max(parts, key=lambda purpose: parts[purpose])
    parts[largest] += free + missing - sum(parts.values())
    return ", ".join(f"{gib:f} {purpose}" for purpose, gib in parts.items() if gib > 0)


def format_gib_with_same_decimals(size: int, other: str) -> str:
    """Format bytes in GiB, with as many decimals as `other`: two for "0.25 GiB"."""
    decimals = len(other.removesuffix(" GiB").partition(".")[2])
    return f"{size / GIB:.{decimals}f} GiB"


def format_gib_rounded_up(*sizes: int) -> list[str]:
    """Format bytes in GiB, with enough decimals for two significant digits of the smallest size.

    Sizes are rounded up, so that adding the memory reported as missing is always enough.
    """
    smallest = min((size for size in sizes if size), default=GIB) / GIB
    exponent = Decimal(f"{smallest:.1e}").adjusted()  # For 0.034 GiB, this is -2.
    decimals = min(9, max(1, 1 - exponent))
    scale = 10**decimals
    return [f"{cdiv(size * scale, GIB) / scale:.{decimals}f} GiB" for size in sizes]
