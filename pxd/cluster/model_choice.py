"""Pins and unpins models. A pinned model stays loaded even without requests.

Each model has a `PinEntry` in the replicated `SettingsTable`. The `ModelChoice` follows from those.
"""

from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

from pxd.cluster.model_names import resolve_model_name, suggest_names
from pxd.wire import Count, Name

MAX_CHOSEN = 8
MIN_TIME_STAMP = 1 << 32
"""Lower stamps mark the pins from before a machine joined, or before pins had times."""


class ChoiceError(Exception):
    """The models cannot be chosen. `code` is one word; the message is for people."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class ModelChoice(NamedTuple):
    names: tuple[str, ...] = ()
    """The pinned models, in the order in which they were chosen."""
    outgoing: tuple[str, ...] = ()
    """Models chosen earlier, which are served until those in `names` are."""

    @property
    def successor(self) -> str:
        """The pin that replaces the `outgoing` models. The others were pinned after it."""
        return self.names[0] if self.names else ""


class PinEntry(msgspec.Struct, frozen=True, order=True):
    stamp: Count
    key: Name
    """The model."""
    state: Literal["pinned", "outgoing", "unpinned"]
    position: Count = 0

    @property
    def retention_priority(self) -> tuple[bool, int]:
        return self.state == "pinned", self.stamp

    def merge(self, other: "PinEntry") -> "PinEntry":
        return max(self, other)


def derive_choice(entries: Sequence[PinEntry]) -> ModelChoice:
    """Entries without a time count as a whole, and only while there are no later ones."""
    min_stamp = min(MIN_TIME_STAMP, max((entry.stamp for entry in entries), default=0))
    valid = [entry for entry in entries if entry.stamp >= min_stamp]
    valid.sort(key=lambda entry: (entry.position, entry))
    names = tuple(entry.key for entry in valid if entry.state == "pinned")
    outgoing = tuple(entry.key for entry in valid if entry.state == "outgoing")
    return ModelChoice(names[:MAX_CHOSEN], outgoing[:MAX_CHOSEN])


def list_changed_pins(
    entries: Sequence[PinEntry], choice: ModelChoice, stamp: int, named: str = ""
) -> tuple[PinEntry, ...]:
    """Return the entries that lead to `choice`. That of the `named` model is always renewed."""
    old = {entry.key: entry for entry in entries if entry.stamp >= MIN_TIME_STAMP}
    first_position = max((entry.position + 1 for entry in old.values()), default=0)
    wanted = {name: PinEntry(stamp, name, "unpinned") for name in (*old, named)}
    wanted |= {name: PinEntry(stamp, name, "outgoing") for name in choice.outgoing}
    for position, name in enumerate(choice.names, first_position):
        wanted[name] = PinEntry(stamp, name, "pinned", min(position, MIN_TIME_STAMP))
    changed = []
    before = derive_choice(entries)
    for name, entry in wanted.items():
        if name not in old and name != named and name in before.names and name in choice.names:
            # It is only carried over, and must not beat a command on another machine.
            changed.append(msgspec.structs.replace(entry, stamp=MIN_TIME_STAMP))
        elif name not in old or old[name].state != entry.state:
            changed.append(entry)
        elif name == named:
            changed.append(msgspec.structs.replace(old[name], stamp=stamp))
    return tuple(changed)


def pin_model(current: ModelChoice, name: str, *, only: bool = False) -> ModelChoice:
    """Return the choice with a model pinned. With `only`, those pinned before become outgoing.

    Raises `ChoiceError` if too many models would be pinned.
    """
    names = (name,) if only else tuple(dict.fromkeys((*current.names, name)))
    if len(names) > MAX_CHOSEN:
        message = f"at most {MAX_CHOSEN} models can be pinned; `pxd unpin` one of them"
        raise ChoiceError("full", message)
    outgoing = tuple(other for other in (*current.names, *current.outgoing) if other not in names)
    return ModelChoice(names, outgoing[:MAX_CHOSEN])


def unpin_model(current: ModelChoice, name: str) -> ModelChoice:
    """Return the choice without a model.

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
    return ModelChoice(names, outgoing)
