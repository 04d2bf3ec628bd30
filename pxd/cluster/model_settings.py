"""Holds what the members agree on about each model: its settings, its aliases and its revision.

These are maps of `pxd.cluster.replicated`. Each field of a model's settings has a stamp of its own,
so changes that were made at once on different nodes all survive, unless they concern the same one.
"""

from collections.abc import Callable, Mapping
from functools import cached_property
from itertools import accumulate
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.cluster import replicated
from pxd.cluster.model_spec import Revision
from pxd.cluster.replicated import JOINED, UNTOUCHED, next_stamp
from pxd.wire import (
    MAX_CONTEXT,
    MAX_COUNT,
    Count,
    Identifier,
    KvBits,
    ModelOptions,
    Name,
    Preference,
)

MAX_SYSTEM_PROMPT = 100_000
"""In characters."""
MAX_STOPS, MAX_STOP_LENGTH = 64, 1024
"""Each output token is compared with all of them."""
MIN_CONTEXT = 256
MAX_CONFIGURED = MAX_ALIASES = 256
MAX_SETTINGS_BYTES = 2 << 20
"""Of all models together. The table travels in one message."""

MAX_OFFLINE = 32

ALIAS_PATTERN = r"\A[A-Za-z0-9][A-Za-z0-9_.:+@-]{0,95}\Z"

Alias = Annotated[str, Meta(pattern=ALIAS_PATTERN)]
Penalty = Annotated[float, Meta(ge=-2, le=2)]
Repetition = Annotated[float, Meta(ge=0.01, le=100)]
Probability = Annotated[float, Meta(ge=0, le=1)]
Reasoning = Literal["off", "on", "low", "medium", "high"]
_Stop = Annotated[str, Meta(min_length=1, max_length=MAX_STOP_LENGTH)]


class ModelSettings(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """What people have set for a model. None leaves a value to the model's files."""

    system: Annotated[str, Meta(max_length=MAX_SYSTEM_PROMPT)] | None = None
    temperature: Annotated[float, Meta(ge=0, le=2)] | None = None
    top_p: Probability | None = None
    top_k: Annotated[int, Meta(ge=0, lt=1 << 31)] | None = None
    min_p: Probability | None = None
    repetition_penalty: Repetition | None = None
    repeat_last_n: Annotated[int, Meta(ge=-1, le=MAX_CONTEXT)] | None = None
    presence_penalty: Penalty | None = None
    frequency_penalty: Penalty | None = None
    max_tokens: Annotated[int, Meta(ge=1, le=MAX_CONTEXT)] | None = None
    stop: Annotated[tuple[_Stop, ...], Meta(max_length=MAX_STOPS)] | None = None
    reasoning: Reasoning | None = None
    truncate: Literal["on"] | None = None
    context: Annotated[int, Meta(ge=MIN_CONTEXT, le=MAX_CONTEXT)] | None = None
    kv_bits: KvBits | None = None
    vision: Literal["on", "off"] | None = None
    prefer: Preference | None = None

    @property
    def options(self) -> ModelOptions:
        """The part that plans depend on."""
        return ModelOptions(
            context=self.context or 0,
            kv_bits=self.kv_bits or 16,
            vision=self.vision or "auto",
            prefer=self.prefer or "throughput",
        )


FIELDS = ModelSettings.__struct_fields__

_ALLOWED = {
    "system": f"a text of at most {MAX_SYSTEM_PROMPT:,} characters",
    "temperature": "a number from 0 to 2",
    "top_k": "a number of tokens, or 0 for all",
    "repetition_penalty": "a number from 0.01 to 100",
    "repeat_last_n": "a number of tokens, or -1 for all",
    "max_tokens": f"1 to {MAX_CONTEXT} tokens",
    "stop": f"at most {MAX_STOPS} texts of 1 to {MAX_STOP_LENGTH} characters",
    "reasoning": "off, on, low, medium or high",
    "context": f"{MIN_CONTEXT} to {MAX_CONTEXT} tokens",
    "truncate": "on",
    "kv_bits": "8 or 16",
    "vision": "on or off",
    "prefer": "latency or throughput",
    **dict.fromkeys(("top_p", "min_p"), "a number from 0 to 1"),
    **dict.fromkeys(("presence_penalty", "frequency_penalty"), "a number from -2 to 2"),
}


def checked_values(values: Mapping[str, Any], label: Callable[[str], str] = str) -> dict[str, Any]:
    """Convert values from JSON to those of `ModelSettings`. Raises `ValueError`, which names the
    field by its `label`."""
    checked = {}
    for field, value in values.items():
        if field not in FIELDS:
            raise ValueError(f"there is no setting {field[:64]!r}; there is {', '.join(FIELDS)}")
        try:
            settings = msgspec.convert({field: value}, ModelSettings)
            msgspec.msgpack.encode(settings)
        except (msgspec.ValidationError, UnicodeError) as error:
            raise ValueError(f"{label(field)}: give {_ALLOWED[field]}") from error
        checked[field] = getattr(settings, field)
    return checked


class SettingsEntry(msgspec.Struct, frozen=True):
    model: Name
    values: ModelSettings = ModelSettings()
    stamps: Annotated[dict[Name, Count], Meta(max_length=len(FIELDS))] = {}
    """When each field was last set or unset, in milliseconds since the epoch."""

    def register(self, field: str) -> tuple[int, bytes, Any]:
        """A field's stamp, what breaks ties, and its value."""
        value = getattr(self.values, field)
        return self.stamps.get(field, UNTOUCHED), msgspec.msgpack.encode(value), value

    @property
    def key(self) -> str:
        return self.model

    @property
    def stamp(self) -> int:
        return max(self.stamps.values(), default=0)

    @property
    def rank(self) -> tuple[bool, int]:
        return self.values != ModelSettings(), self.stamp

    def later(self, other: "SettingsEntry") -> "SettingsEntry":
        won = {
            field: max(self.register(field), other.register(field), key=lambda each: each[:2])
            for field in FIELDS
        }
        return SettingsEntry(
            self.model,
            ModelSettings(**{field: value for field, (_, _, value) in won.items()}),
            {field: stamp for field, (stamp, _, _) in won.items() if stamp != UNTOUCHED},
        )


class AliasEntry(msgspec.Struct, frozen=True, order=True):
    stamp: Count
    name: Alias
    model: Name
    """Empty once the alias is removed."""

    @property
    def key(self) -> str:
        return _key(self.name)

    @property
    def rank(self) -> tuple[bool, int]:
        return bool(self.model), self.stamp

    def later(self, other: "AliasEntry") -> "AliasEntry":
        return max(self, other)


class RevisionEntry(msgspec.Struct, frozen=True, order=True):
    stamp: Count
    model: Name
    revision: Revision
    """Empty once the model is removed."""
    offline: Annotated[tuple[Identifier, ...], msgspec.Meta(max_length=MAX_OFFLINE)] = ()
    """The nodes that missed its removal. They delete their files when they see this."""

    @property
    def key(self) -> str:
        return self.model

    @property
    def rank(self) -> tuple[bool, int]:
        return bool(self.revision.files_digest or self.offline), self.stamp

    def later(self, other: "RevisionEntry") -> "RevisionEntry":
        return max(self, other)


class SettingsTable(msgspec.Struct, frozen=True, dict=True):
    """The settings, aliases and revisions of all models. Build it with `merge`, which keeps it
    sorted and within its limits."""

    entries: Annotated[tuple[SettingsEntry, ...], Meta(max_length=MAX_CONFIGURED)] = ()
    aliases: Annotated[tuple[AliasEntry, ...], Meta(max_length=MAX_ALIASES)] = ()
    revisions: Annotated[tuple[RevisionEntry, ...], Meta(max_length=MAX_CONFIGURED)] = ()

    @cached_property
    def digest(self) -> bytes:
        return replicated.digest(self)

    @cached_property
    def models(self) -> dict[str, ModelSettings]:
        return {entry.model: entry.values for entry in self.entries}

    @cached_property
    def targets(self) -> dict[str, str]:
        """The model of each alias."""
        aliases = sorted(self.aliases, key=lambda alias: alias.key)
        return {alias.name: alias.model for alias in aliases if alias.model}

    @property
    def all_entries(self) -> tuple[replicated.Entry, ...]:
        return *self.entries, *self.aliases, *self.revisions

    def revision_of(self, model: str) -> Revision:
        """The files that were last pulled or chosen by that name; empty if any will do."""
        return next((each.revision for each in self.revisions if each.model == model), Revision())

    def with_revision(
        self, now: float, model: str, revision: Revision, offline: tuple[str, ...] = ()
    ) -> "SettingsTable":
        """The table after a model was pulled or chosen, or with an empty `revision` removed."""
        entry = RevisionEntry(next_stamp(now, self.revisions), model, revision, offline)
        return self.merge(SettingsTable(revisions=(entry,)))

    def of(self, model: str) -> ModelSettings:
        """The settings of the model with exactly that name."""
        return self.models.get(model, ModelSettings())

    def aliases_of(self, model: str) -> list[str]:
        return [alias for alias, target in self.targets.items() if target == model]

    def alias_called(self, asked: str) -> str | None:
        """The alias that `asked` means. As with models, case and `:latest` do not matter."""
        return next((alias for alias in self.targets if _key(alias) == _key(asked)), None)

    def changed(
        self, now: float, model: str, values: Mapping[str, Any], aliases: Mapping[str, str]
    ) -> "SettingsTable":
        """Return the table with new `values` for a model, where None unsets one, and with new
        targets of `aliases`, where an empty one removes it. `now` is in seconds since the epoch.
        Raises `ValueError` if that would push out what is set for other models."""
        stamp = next_stamp(now, self.all_entries)
        old = next((entry for entry in self.entries if entry.model == model), SettingsEntry(model))
        stamps = old.stamps | dict.fromkeys(values, stamp)
        entry = SettingsEntry(model, msgspec.structs.replace(old.values, **values), stamps)
        named = tuple(AliasEntry(stamp, alias, target) for alias, target in aliases.items())
        table = self.merge(SettingsTable((entry,), named))
        in_use = {name for name, own in self.models.items() if own != ModelSettings()}
        sets = any(value is not None for value in values.values())
        if (in_use | {model} if sets else in_use - {model}) - table.models.keys():
            raise ValueError(
                f"the settings of all models may take {MAX_SETTINGS_BYTES >> 20} MiB, for at most "
                f"{MAX_CONFIGURED} models"
            )
        wanted = {_key(alias): target for alias, target in (self.targets | dict(aliases)).items()}
        if sum(map(bool, wanted.values())) > MAX_ALIASES:
            raise ValueError(f"there can be {MAX_ALIASES} aliases at most")
        return table

    def as_newcomer(self) -> "SettingsTable":
        """The table of a node that was alone and joins a cluster. It then counts only for models
        and aliases of which the cluster knows nothing."""
        stamps = dict.fromkeys(FIELDS, JOINED)
        entries = tuple(msgspec.structs.replace(entry, stamps=stamps) for entry in self.entries)
        aliases = tuple(msgspec.structs.replace(each, stamp=JOINED) for each in self.aliases)
        revisions = tuple(msgspec.structs.replace(each, stamp=JOINED) for each in self.revisions)
        return SettingsTable(entries, aliases, revisions)

    def merge(self, other: "SettingsTable", max_stamp: int = MAX_COUNT) -> "SettingsTable":
        """See `replicated.merge`."""
        entries = replicated.merge(self.entries, other.entries, MAX_CONFIGURED, max_stamp)
        sizes = accumulate(len(msgspec.msgpack.encode(entry)) for entry in reversed(entries))
        return SettingsTable(
            entries[sum(size > MAX_SETTINGS_BYTES for size in sizes) :],
            replicated.merge(self.aliases, other.aliases, MAX_ALIASES, max_stamp),
            replicated.merge(self.revisions, other.revisions, MAX_CONFIGURED, max_stamp),
        )


def _key(alias: str) -> str:
    return alias.lower().removesuffix(":latest")
