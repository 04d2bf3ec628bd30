"""Explains what a GGUF model needs if its layers cannot be split across machines."""

from pxd.cluster.causes import Cause
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.pipeline_status import Members
from pxd.control.inputs import inputs_from_members
from pxd.models.errors import ModelError
from pxd.planning.context import can_hold_model
from pxd.planning.shortage import find_shortage
from pxd.views.causes import FIND_SMALLER_MODEL, explain_missing_memory
from pxd.views.messages import with_lines
from pxd.views.shortage import format_gib_rounded_up


def explain_unsplittable(name: str, spec: ModelSpec, context: int, members: Members) -> str:
    """Return sentences on why a model stays whole, and the memory for that; empty if it splits."""
    if not spec.cost.is_unsplittable_gguf:
        return ""
    [needed] = format_gib_rounded_up(
        find_shortage(inputs_from_members(name, spec.cost, members, context)).needed_bytes
    )
    return f"{spec.why_unsplit}. It needs at least {needed} of memory on one machine."


def check_fits_unsplit(name: str, spec: ModelSpec, context: int, members: Members) -> None:
    """Raise `ModelError` if a model cannot be split, and none of the `members` holds all of it."""
    if not spec.cost.is_unsplittable_gguf:
        return
    inputs = inputs_from_members(name, spec.cost, members, context)
    if inputs.offers and not can_hold_model(inputs):
        shortage = explain_missing_memory(
            Cause("no-memory", shortage=find_shortage(inputs)), name, members
        )
        raise ModelError(with_lines(shortage, spec.why_unsplit, FIND_SMALLER_MODEL))
