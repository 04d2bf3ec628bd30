"""Pins and unpins models. A pinned model stays loaded even without requests.

A `ModelChoice` holds the pinned `names`, and the `outgoing` models, which serve only until the
pinned ones do. It is immutable. Each change makes a copy with the next `stamp`, nodes gossip it,
and the greatest stamp wins. `by` is the id of the node that makes the change.
"""

from collections.abc import Iterable

import msgspec

from pxd.cluster.model_names import resolve_model_name, suggest_names
from pxd.cluster.records import MAX_CHOSEN, ModelChoice


class ChoiceError(Exception):
    """The models cannot be chosen. `code` is one word; the message is for people."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


def latest_choice(choices: Iterable[ModelChoice | None], max_stamp: int) -> ModelChoice:
    """Return the latest choice, or an empty one if nothing was ever pinned.

    Stamps above `max_stamp` are ignored, or a malicious member could use up all stamps.
    """
    credible = (choice for choice in choices if choice and choice.stamp <= max_stamp)
    return max(credible, default=ModelChoice(stamp=0, by="", names=()))


def pin_model(current: ModelChoice, by: str, name: str, *, only: bool = False) -> ModelChoice:
    """Return the choice after node `by` pins a model; `current` itself if nothing changes.

    With `only`, the models pinned before become outgoing: they stop once `name` is served.

    Raises `ChoiceError` if too many models would be pinned.
    """
    pinned = tuple(dict.fromkeys(current.names))
    if only:
        names: tuple[str, ...] = (name,)
    elif name in pinned:
        names = pinned
    else:
        names = (*pinned, name)
    # Stamp 0 marks a choice made before joining. It loses to any other, so it needs a real stamp.
    if names == pinned and current.stamp > 0:
        return current
    if len(names) > MAX_CHOSEN:
        message = f"at most {MAX_CHOSEN} models can be pinned; `pxd unpin` one of them"
        raise ChoiceError("full", message)
    replaced = pinned if only else ()
    ending = dict.fromkeys((*replaced, *current.outgoing))
    outgoing = tuple(other for other in ending if other not in names)[:MAX_CHOSEN]
    return _with_models(current, by, names, outgoing)


def _with_models(
    current: ModelChoice, by: str, names: tuple[str, ...], outgoing: tuple[str, ...]
) -> ModelChoice:
    return msgspec.structs.replace(
        current, stamp=current.stamp + 1, by=by, names=names, outgoing=outgoing
    )


def unpin_model(current: ModelChoice, by: str, name: str) -> ModelChoice:
    """Return the choice after node `by` unpins a model.

    `name` is resolved by `resolve_model_name`. Raises `ChoiceError` if it matches no served model.
    """
    served = {other: other for other in (*current.names, *current.outgoing)}
    stopped = resolve_model_name(name, served)
    if stopped is None:
        message = f"the cluster does not serve {name!r}; {suggest_names(name, served)}"
        raise ChoiceError("unknown_model", message)
    names = tuple(other for other in current.names if other != stopped)
    # With no pinned model left, the outgoing ones have no successor to wait for.
    outgoing = tuple(other for other in current.outgoing if other != stopped) if names else ()
    return _with_models(current, by, names, outgoing)
