"""Puts into words why a model does not fit."""

import shlex
from collections.abc import Mapping
from decimal import Decimal
from typing import assert_never

from pxd.planning.model import Shortage
from pxd.units import cdiv, format_layer_range
from pxd.views.formats import GIB, format_list, format_size
from pxd.views.messages import with_lines


def explain_shortage(
    shortage: Shortage,
    names: Mapping[str, str],
    layer_limit: str = "`--max-layers`",
    model: str = "",
) -> str:
    """Say what is missing, and which settings would help. `names` maps node ids to names.

    The remedies are commands that change `model`, or without one, options of `pxd plan`.
    """
    command = f"pxd set {shlex.quote(model)} " if model else ""
    lines = []
    if shortage.one_node:
        lines.append("The model must fit on one machine, so only the largest machine counts")
    if model and shortage.fitting_requests:
        lines.append(suggest_fewer_requests(shortage, model))
    if model and shortage.requests:
        command += f"--parallel {shortage.requests} "  # A refused setting has not been saved.
    if shortage.fitting_context:
        lines.append(f"Use a shorter context: `{command}--context {shortage.fitting_context}`")
    if shortage.fits_without_vision:
        lines.append(f"Turn off image support: `{command}--no-vision`")
    elif shortage.vision_bytes:
        saved = format_size(shortage.vision_bytes)
        lines.append(f"Turn off image support to save {saved}: `{command}--no-vision`")
    problem = _explain_missing(shortage, names.get(shortage.node, shortage.node), layer_limit)
    return with_lines(problem, *lines)


def suggest_fewer_requests(shortage: Shortage, model: str) -> str:
    command = f"pxd set {shlex.quote(model)} --parallel {shortage.fitting_requests}"
    return f"Run fewer requests at once: `{command}`"


def itemize_shortage(shortage: Shortage) -> list[tuple[str, str]]:
    """Return the arithmetic of a memory shortage as (label, size) rows; none for other kinds."""
    if shortage.code not in ("memory", "division", "layers-memory"):
        return []
    free, missing = _round_sizes(shortage)
    offered = Decimal(shortage.offered_bytes / GIB).quantize(missing)
    rows = _itemize_need(shortage) if shortage.weight_bytes else {}
    rows["total needed"] = free + missing
    if free != offered:
        rows["offered by the machines"] = offered
        rows["used by other models"] = offered - free
    rows["available"] = free
    rows["missing"] = missing
    return [(label, f"{gib:f} GiB") for label, gib in rows.items()]


def format_plan_command(model: str, context: int = 0) -> str:
    """Return the command that shows what `context` would take. It changes nothing."""
    option = f" --context {context}" if context else ""
    return f"`pxd plan {shlex.quote(model)}{option}`"


def format_missing_size(size: int) -> str:
    """Format bytes, rounded up so that adding this much memory is enough."""
    return f"{cdiv(size, 1 << 20)} MiB" if size < GIB else format_gib_rounded_up(size)[0]


def _explain_missing(shortage: Shortage, node: str, layer_limit: str) -> str:
    num_layers = shortage.layers
    several = shortage.nodes > 1
    nodes = f"the {shortage.nodes} machines" if several else "the machine"
    noun = "layers" if num_layers > 1 else "layer"
    missing_layers = f"{shortage.missing_layers} of {num_layers} {noun}"
    missing = f"{format_missing_size(shortage.missing_bytes)} more memory"
    if shortage.context:
        missing += f" for a context of {shortage.context:,} tokens"
    if shortage.requests > 1:
        missing += f" with {shortage.requests} requests at once"
    ranges = format_list([format_layer_range(start, end) for start, end in shortage.ranges], 4)
    fixed_layers = f"{node} has `--layers` {ranges}"
    match shortage.code:
        case "memory" if not shortage.nodes:
            return "no machine offers any memory"
        case "memory" | "division":
            return f"it needs {missing}"
        case "max-layers":
            verb = "are" if several and not node else "is"
            limited = f"{node or nodes} {verb} limited to {shortage.allowed_layers}"
            return f"{missing_layers} do not fit: {limited} by {layer_limit}"
        case "order":
            return "the machines of water_fill_only cannot hold the model in this order"
        case "layers-missing":
            return with_lines(
                f"the machines' `--layers` leave out {ranges} of its {num_layers} layers",
                "Assign the missing layers to a machine with `--layers`.",
                "Or start pxd without `--layers` on every machine",
            )
        case "layers-beyond":
            return f"{fixed_layers}, but the model's last layer is {num_layers}"
        case "layers-cut":
            return f"{fixed_layers}, but the model cannot be split there"
        case "layers-limit":
            return f"{fixed_layers}, but its {layer_limit} allows only {shortage.allowed_layers}"
        case "layers-memory":
            return f"{fixed_layers}, which need {missing}"
        case "layers-overlap":
            return with_lines(
                "the machines' `--layers` overlap",
                "Start each `--layers` range right after the previous range",
            )
        case _:
            assert_never(shortage.code)


def _round_sizes(shortage: Shortage) -> tuple[Decimal, Decimal]:
    """Return the free and the missing GiB. The need is shown as their sum, so the three agree."""
    _, text = format_gib_rounded_up(shortage.free_bytes, shortage.missing_bytes)
    missing = Decimal(text.removesuffix(" GiB"))
    return Decimal(shortage.free_bytes / GIB).quantize(missing), missing


def _itemize_need(shortage: Shortage) -> dict[str, Decimal]:
    """Return what the needed GiB are for. The largest part absorbs the rounding."""
    free, missing = _round_sizes(shortage)
    sizes = {
        "weights": shortage.weight_bytes,
        "context (KV cache)": shortage.kv_bytes,
        "pxd and its engines": shortage.overhead_bytes,
    }
    sizes["lost to the split"] = shortage.needed_bytes - sum(sizes.values())
    parts = {purpose: Decimal(size / GIB).quantize(missing) for purpose, size in sizes.items()}
    largest = max(parts, key=lambda purpose: parts[purpose])
    parts[largest] += free + missing - sum(parts.values())
    return {purpose: gib for purpose, gib in parts.items() if gib > 0}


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
