"""Holds what the members agree on about each model: its settings, names, revision and pin.

Members exchange and merge whole tables, and the last writer wins (see `replicated.py`). Each field
of a model's settings has its own timestamp, so concurrent changes to different fields all survive.
A full table evicts emptied entries first, and then the oldest.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from itertools import accumulate, chain
from typing import Annotated, Any, Literal, get_args, get_type_hints

import msgspec
import msgspec.inspect
from msgspec import Meta

from pxd.bounds import MAX_CONTEXT, MAX_COUNT, Count, Name
from pxd.cluster import replicated
from pxd.cluster.aliases import MAX_ALIASES, AliasEntry, Variant, find_spelling
from pxd.cluster.engine_failure import LoadOrder
from pxd.cluster.model_choice import (
    MIN_TIME_STAMP,
    ModelChoice,
    PinEntry,
    apply_switches,
    call_off_switch,
    derive_choice,
    list_changed_pins,
    unpin_model,
)
from pxd.cluster.model_entry import ModelEntry
from pxd.cluster.replicated import NEVER_SET_STAMP, PRE_JOIN_STAMP, next_stamp
from pxd.model_options import MAX_PARALLEL, MAX_REPLICAS, KvBits, ModelOptions
from pxd.settings import DEMO_MODEL

MAX_SYSTEM_PROMPT = 100_000
"""In characters."""
MAX_STOPS, MAX_STOP_LENGTH = 64, 1024
"""Each output token is compared with all of them."""
MIN_CONTEXT = 256
MAX_CONFIGURED = 256
MAX_SETTINGS_BYTES = 2 << 20
"""The limit for all models together. The table travels in one message."""
MAX_ALIAS_BYTES = 1 << 20
"""The limit for all aliases and variants together, without their settings."""

Penalty = Annotated[float, Meta(ge=-2, le=2)]
Repetition = Annotated[float, Meta(ge=0.01, le=100)]
Probability = Annotated[float, Meta(ge=0, le=1)]
Reasoning = Literal["off", "on", "low", "medium", "high"]
Temperature = Annotated[float, Meta(ge=0, le=2)]
_System = Annotated[str, Meta(max_length=MAX_SYSTEM_PROMPT)]
_TopK = Annotated[int, Meta(ge=0, lt=1 << 31)]
_Window = Annotated[int, Meta(ge=-1, le=MAX_CONTEXT)]
_Tokens = Annotated[int, Meta(ge=1, le=MAX_CONTEXT)]
_Budget = Annotated[int, Meta(ge=0, le=MAX_CONTEXT)]
_Context = Annotated[int, Meta(ge=MIN_CONTEXT, le=MAX_CONTEXT)]
_Replicas = Annotated[int, Meta(ge=1, le=MAX_REPLICAS - 1)]
_Parallel = Annotated[int, Meta(ge=1, le=MAX_PARALLEL)]
_Stop = Annotated[str, Meta(min_length=1, max_length=MAX_STOP_LENGTH)]
_Stops = Annotated[tuple[_Stop, ...], Meta(max_length=MAX_STOPS)]


class Setting(msgspec.Struct, frozen=True):
    """How the CLI and the page offer a model's setting. `default` says what counts if neither it
    nor the model's files have a value. `note` adds to what the field's type says of its values."""

    label: str
    default: str
    note: str = ""


class ModelSettings(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """What people have set for a model. None leaves a value to the model's files.

    The options of `pxd set`, the rows of `show` and the page's form are derived from these
    fields. One that `Sampling` has too is the default of requests.
    """

    system: Annotated[_System | None, Setting("System prompt", "none")] = None
    temperature: Annotated[Temperature | None, Setting("Temperature", "1", "0 is greedy")] = None
    top_p: Annotated[Probability | None, Setting("Top-p", "1")] = None
    top_k: Annotated[_TopK | None, Setting("Top-k", "all tokens", "0 for all")] = None
    min_p: Annotated[Probability | None, Setting("Min-p", "0")] = None
    repetition_penalty: Annotated[
        Repetition | None, Setting("Repetition penalty", "1", "1 for none")
    ] = None
    repeat_last_n: Annotated[
        _Window | None, Setting("Penalty window in tokens", "all tokens", "-1 for all")
    ] = None
    presence_penalty: Annotated[Penalty | None, Setting("Presence penalty", "0")] = None
    frequency_penalty: Annotated[Penalty | None, Setting("Frequency penalty", "0")] = None
    max_tokens: Annotated[_Tokens | None, Setting("Max tokens", "no limit")] = None
    stop: Annotated[_Stops | None, Setting("Stop sequences", "none")] = None
    reasoning: Annotated[Reasoning | None, Setting("Reasoning", "template default")] = None
    reasoning_budget: Annotated[
        _Budget | None, Setting("Reasoning budget in tokens", "no limit")
    ] = None
    truncate: Annotated[
        Literal["on"] | None, Setting("Truncate long chats and texts", "if a request asks for it")
    ] = None
    context: Annotated[_Context | None, Setting("Context length", "as much as fits")] = None
    kv_bits: Annotated[KvBits | None, Setting("KV cache bits", "16")] = None
    vision: Annotated[
        Literal["on", "off"] | None, Setting("Vision encoder", "on if it has one and memory allows")
    ] = None
    replicas: Annotated[
        _Replicas | Literal["all"] | None, Setting("Replicas", "as the load needs", "or all")
    ] = None
    parallel: Annotated[
        _Parallel | None, Setting("Requests to reserve memory for", "as many as fit")
    ] = None
    decode_check: Annotated[
        Literal["on", "off"] | None,
        Setting("Decode check", "on", "off serves a model that fails it, and may give nonsense"),
    ] = None

    @property
    def checks_decoding(self) -> bool:
        """Whether a stage whose decoding differs from its prefill must not serve."""
        return self.decode_check != "off"

    @property
    def load_values(self) -> dict[str, Any]:
        return {field: getattr(self, field) for field in LOAD_FIELDS}

    @property
    def options(self) -> ModelOptions:
        """The settings that plans depend on. There, 0 leaves a value to the planner."""
        return ModelOptions(
            context=self.context or 0,
            kv_bits=self.kv_bits or 16,
            vision=self.vision or "auto",
            replicas=MAX_REPLICAS if self.replicas == "all" else self.replicas or 0,
            parallel=self.parallel or 0,
        )


class SettingField(msgspec.Struct, frozen=True):
    """A field of `ModelSettings`: its annotation, and the type and range of its values."""

    setting: Setting
    type: msgspec.inspect.Type

    @property
    def is_integer(self) -> bool:
        return isinstance(self.type, msgspec.inspect.IntType)

    @property
    def allowed_values_text(self) -> str:
        """The allowed values in words, for help texts and errors."""
        match self.type:
            case msgspec.inspect.LiteralType(values=values):
                *others, last = map(str, values)
                allowed = f"{', '.join(others)} or {last}" if others else last
            case msgspec.inspect.StrType(max_length=length):
                allowed = f"a string of at most {length:,} characters"
            case msgspec.inspect.IntType(ge=low, le=high):
                allowed = f"{low} to {high}" if high else f"{low} or more"
            case msgspec.inspect.FloatType(ge=low, le=high):
                allowed = f"{low:g} to {high:g}"
            case _:
                allowed = f"at most {MAX_STOPS} strings of 1 to {MAX_STOP_LENGTH} characters"
        return f"{allowed}; {self.setting.note}" if self.setting.note else allowed


def _read_field(hint: Any) -> SettingField:
    """Take apart a type hint of the form `Annotated[T | None, Setting(...)]`."""
    optional, setting = get_args(hint)
    return SettingField(setting, msgspec.inspect.type_info(get_args(optional)[0]))


FIELDS = {
    name: _read_field(hint)
    for name, hint in get_type_hints(ModelSettings, include_extras=True).items()
}
LOAD_FIELDS = (*ModelOptions.__struct_fields__, "decode_check")
"""The settings that decide a load, which no variant has. The others are defaults for requests."""


def validate_settings(
    values: Mapping[str, Any], label: Callable[[str], str] = str
) -> dict[str, Any]:
    """Convert values from JSON to those of `ModelSettings`. Raises `ValueError`, which names the
    field by its `label`."""
    checked = {}
    for field, value in values.items():
        if field not in FIELDS:
            raise ValueError(f"there is no setting {field[:64]!r}; available: {', '.join(FIELDS)}")
        try:
            settings = msgspec.convert({field: value}, ModelSettings)
            # Reject text that could not be sent to other members, such as a lone surrogate.
            msgspec.msgpack.encode(settings)
        except (msgspec.ValidationError, UnicodeError) as error:
            raise ValueError(
                f"{label(field)}: expected {FIELDS[field].allowed_values_text}"
            ) from error
        checked[field] = getattr(settings, field)
    return checked


class SettingsEntry(msgspec.Struct, frozen=True):
    model: Name
    values: ModelSettings = ModelSettings()
    stamps: Annotated[dict[Name, Count], Meta(max_length=len(FIELDS))] = {}
    """When each field was last set or unset, in milliseconds since the epoch."""

    def _precedence(self, field: str) -> tuple[int, bytes]:
        """Order writes to a field by time. The encoded value breaks ties alike on all nodes."""
        stamp = self.stamps.get(field, NEVER_SET_STAMP)
        return stamp, msgspec.msgpack.encode(getattr(self.values, field))

    @property
    def key(self) -> str:
        return self.model

    @property
    def stamp(self) -> int:
        return max(self.stamps.values(), default=0)

    @property
    def retention_priority(self) -> tuple[bool, int]:
        return self.values != ModelSettings(), self.stamp

    def merge(self, other: "SettingsEntry") -> "SettingsEntry":
        """Merge two entries for one model, taking the later value of each field."""
        values = {}
        stamps = {}
        for field in FIELDS:
            winner = self if self._precedence(field) >= other._precedence(field) else other
            values[field] = getattr(winner.values, field)
            stamp = winner.stamps.get(field, NEVER_SET_STAMP)
            if stamp != NEVER_SET_STAMP:
                stamps[field] = stamp
        return SettingsEntry(self.model, ModelSettings(**values), stamps)


class NamedVariant(msgspec.Struct, frozen=True):
    """A name with its defaults, as a request sees it."""

    name: str
    model: str
    """Its model or, in a request, the model whose load serves it."""
    settings: ModelSettings
    """Its own, and for the rest those that it inherits from its model."""
    defaults: Variant


class SettingsTable(msgspec.Struct, frozen=True, dict=True):
    """The settings, aliases and names of all models. Build it with `merge`, which keeps it
    sorted and within its limits."""

    entries: Annotated[tuple[SettingsEntry, ...], Meta(max_length=MAX_CONFIGURED)] = ()
    aliases: Annotated[tuple[AliasEntry, ...], Meta(max_length=MAX_ALIASES)] = ()
    names: Annotated[tuple[ModelEntry, ...], Meta(max_length=MAX_CONFIGURED)] = ()
    pins: Annotated[tuple[PinEntry, ...], Meta(max_length=MAX_CONFIGURED)] = ()
    switched_at: Count = 0
    """The stamp of the latest `pxd pin --only` that has committed. No earlier pin counts."""

    @cached_property
    def _current_pins(self) -> tuple[PinEntry, ...]:
        return apply_switches(self.pins, self.switched_at)

    @cached_property
    def pinned(self) -> ModelChoice:
        """The names that people have pinned."""
        return derive_choice(self._current_pins)

    @cached_property
    def choice(self) -> ModelChoice:
        """The models that are loaded for the `pinned` names: the first of those that share."""
        loads: list[str] = []

        def add_loads(names: Iterable[str]) -> tuple[str, ...]:
            count = len(loads)
            for name in names:
                if set(loads).isdisjoint(self.list_sharing(name)):
                    loads.append(self.model_of(name))
            return tuple(loads[count:])

        return ModelChoice(add_loads(self.pinned.names), add_loads(self.pinned.outgoing))

    def model_of(self, name: str) -> str:
        """Return the model of a variant, and any other name unchanged."""
        return self.variants[name].model if name in self.variants else name

    def list_twins(self, weights: str, *, has_modelfile: bool = True) -> list[str]:
        """List the models with these weights, the oldest first. Two that were pulled from plain
        files stay apart, as their owner wants two."""
        entries = self._entries_by_weights.get(weights, ())
        return [entry.name for entry in entries if has_modelfile or entry.has_modelfile]

    @cached_property
    def _entries_by_weights(self) -> dict[str, list[ModelEntry]]:
        by_weights: dict[str, list[ModelEntry]] = {}
        for entry in sorted(self.names, key=lambda entry: (entry.model_id, entry.name)):
            if entry.weights and entry.current and entry.served == entry.pulled:
                by_weights.setdefault(entry.weights, []).append(entry)
        return by_weights

    def list_sharing(self, name: str) -> list[str]:
        """List the models whose load can serve a name, its own model first."""
        model = self.model_of(name)
        return self._sharing.get(model, [model])

    @cached_property
    def _sharing(self) -> dict[str, list[str]]:
        """Is computed once, as each request and each status asks for it."""
        values = {name: self.for_model(name).load_values for name in self.sources}
        sharing = {}
        for entry in chain.from_iterable(self._entries_by_weights.values()):
            twins = self.list_twins(entry.weights, has_modelfile=entry.has_modelfile)
            others = (twin for twin in twins if values[twin] == values[entry.name])
            sharing[entry.name] = list(dict.fromkeys((entry.name, *others)))
        return sharing

    def with_choice(
        self, now: float, choice: ModelChoice, named: str = "", *, only: bool = False
    ) -> "SettingsTable":
        """Return the table after a command about the `named` model. `now` is Unix time.

        `only` says that the command is a switch, which commits at once if it replaces nothing here.
        """
        stamp = max(MIN_TIME_STAMP, next_stamp(now, self.all_entries))
        pins = list_changed_pins(self._current_pins, choice, stamp, named)
        switched_at = stamp if only and not choice.outgoing else 0
        return self.merge(SettingsTable(pins=pins, switched_at=switched_at))

    def with_switch_ended(self, choice: ModelChoice) -> "SettingsTable":
        """Return the table after a switch has committed or rolled back to `choice`.

        Both sides of a partition may end the same switch, at any time. So the stamp follows from
        the switch itself. A commit beats a rollback, since it shows that the model works somewhere,
        and every later command beats both.
        """
        pinned = self.pinned
        successor = pinned.successor
        names = successor, *pinned.outgoing
        current = self._current_pins
        began = max(MIN_TIME_STAMP, *(entry.stamp for entry in current if entry.key in names))
        if self.choice.successor not in choice.names:
            pins = list_changed_pins(current, call_off_switch(pinned), min(began + 1, MAX_COUNT))
            return self.merge(SettingsTable(pins=pins))
        choice = ModelChoice(pinned.names)
        pins = list_changed_pins(current, choice, min(began + 2, MAX_COUNT), successor)
        since = {entry.key: entry.pinned_since for entry in current if entry.key in choice.names}
        # The commit is no new pin, which would end the quarantines that the switch has found.
        pins = tuple(
            msgspec.structs.replace(pin, pinned_at=since[successor])
            if pin.key == successor
            else pin
            for pin in pins
        )
        return self.merge(SettingsTable(pins=pins, switched_at=min(since.values())))

    @cached_property
    def digest(self) -> bytes:
        return replicated.digest(self)

    @cached_property
    def models(self) -> dict[str, ModelSettings]:
        return {entry.model: entry.values for entry in self.entries}

    @cached_property
    def alias_targets(self) -> dict[str, str]:
        """The model or variant of each plain alias."""
        aliases = sorted(self.aliases, key=lambda alias: alias.key)
        return {
            alias.name: alias.model for alias in aliases if alias.model and alias.variant is None
        }

    @cached_property
    def variants(self) -> dict[str, NamedVariant]:
        """The variants by name, except those whose name a model has got on another machine."""
        taken = {name.lower() for name in self.sources}
        variants = {}
        for alias in sorted(self.aliases, key=lambda alias: alias.key):
            if alias.variant is None or not alias.model or alias.key in taken:
                continue
            inherited = self.for_model(alias.model)
            own = msgspec.structs.asdict(self.for_model(alias.name))
            values = {
                field: value
                for field, value in own.items()
                if field not in LOAD_FIELDS and value is not None
            }
            settings = msgspec.structs.replace(inherited, **values)
            defaults = alias.variant.over(self.defaults_of(alias.model))
            variants[alias.name] = NamedVariant(alias.name, alias.model, settings, defaults)
        return variants

    def defaults_of(self, name: str) -> Variant:
        """Return what `pxd create` has given a name beside its settings, and nothing inherited."""
        current_aliases = (alias for alias in self.aliases if alias.model)
        alias = next((alias for alias in current_aliases if alias.name == name), None)
        entry = self.entry_of(name)
        if alias and entry and entry.current and not (entry.has_modelfile and alias.model == name):
            return Variant()  # Another machine has given the name to a model.
        return (alias and alias.variant) or Variant()

    @cached_property
    def private_names(self) -> frozenset[str]:
        """The models that only the owner's apps see. They have no aliases."""
        return frozenset(entry.name for entry in self.names if entry.current and entry.is_private)

    @cached_property
    def public_sources(self) -> dict[str, str]:
        """The sources of the models that API keys and other accounts may see, by name."""
        return {name: path for name, path in self.sources.items() if name not in self.private_names}

    @property
    def all_entries(self) -> tuple[replicated.Entry, ...]:
        return *self.entries, *self.aliases, *self.names, *self.pins

    @cached_property
    def sources(self) -> dict[str, str]:
        """The path or hub id of each model that the cluster has, by its name."""
        pulled = {entry.name: entry.shown_source for entry in self.names if entry.current}
        return {DEMO_MODEL: DEMO_MODEL} | pulled

    def sources_of(self, names: Iterable[str]) -> dict[str, str]:
        return {name: self.sources.get(name, name) for name in names}

    def entry_of(self, model: str) -> ModelEntry | None:
        return next((entry for entry in self.names if entry.name == model), None)

    def revision_of(self, model: str) -> str:
        """Return the revision that plans use for a name; empty if it was not pulled."""
        entry = self.entry_of(model)
        return entry.served if entry else ""

    def is_current(self, model: str, revision: str) -> bool:
        """Return False if the name now means other files."""
        return self.revision_of(model) in ("", revision)

    def pin_stamp_of(self, model: str) -> int:
        """Return the stamp of the latest command that pinned a model; 0 unless it is pinned."""
        pinned = (entry for entry in self._current_pins if entry.state == "pinned")
        stamps = (entry.pinned_since for entry in pinned if model in self.list_sharing(entry.key))
        return max(stamps, default=0)

    def supersedes(self, model: str, order: LoadOrder) -> bool:
        """Whether a model has got other files or options since `order`, or was pinned again."""
        return (
            not self.is_current(model, order.revision)
            or self.for_model(model).options != order.options
            or self.for_model(model).checks_decoding != order.checks_decoding
            or self.pin_stamp_of(model) > order.pin_stamp
        )

    def with_entry(self, entry: ModelEntry) -> "SettingsTable":
        """Return the table with `entry`, unless it has a later one for that name.

        A new model takes the load settings of the oldest with its weights. A removed one takes its
        variants and aliases along, unless a variant takes over the name.
        """
        name = entry.name
        table = self.merge(SettingsTable(names=(entry,)))
        twins = self.list_twins(entry.weights, has_modelfile=entry.has_modelfile)
        if twins and name not in self.sources:
            stamp = max(entry.stamp, next_stamp(0, self.entries))
            stamps = dict.fromkeys(LOAD_FIELDS, stamp)
            shared = ModelSettings(**self.for_model(twins[0]).load_values)
            if shared.load_values != self.for_model(name).load_values:
                table = table.merge(SettingsTable((SettingsEntry(name, shared, stamps),)))
        if name in table.sources or (name in table.variants and table.model_of(name) != name):
            return table
        for variant in table.variants_of(name):
            table = table.without_variant(entry.stamp / 1000, variant.name)
        removals = tuple(
            AliasEntry(min(max(entry.stamp, alias.stamp + 1), MAX_COUNT), alias.name, "")
            for alias in self.aliases
            if alias.model == name and alias.variant is None
        )
        return table.merge(SettingsTable(aliases=removals))

    def with_options(self, options: Mapping[str, ModelOptions]) -> "SettingsTable":
        """Return a table for forecasts, in which these models have no other settings."""
        entries = [entry for entry in self.entries if entry.model not in options]
        for model, values in msgspec.to_builtins(options).items():
            if values.get("replicas") == MAX_REPLICAS:
                values["replicas"] = "all"
            entries.append(SettingsEntry(model, ModelSettings(**values)))
        return msgspec.structs.replace(self, entries=tuple(entries))

    def for_model(self, model: str) -> ModelSettings:
        """Return the settings of the model with exactly that name."""
        return self.models.get(model, ModelSettings())

    def aliases_of(self, model: str) -> list[str]:
        return [alias for alias, target in self.alias_targets.items() if target == model]

    def variants_of(self, model: str) -> list[NamedVariant]:
        return [variant for variant in self.variants.values() if variant.model == model]

    def find_alias(self, name: str) -> str | None:
        """Return the plain alias that `name` means."""
        return find_spelling(name, self.alias_targets)

    def find_variant(self, name: str) -> NamedVariant | None:
        """Return the variant that is called `name`. This follows no alias."""
        return self.variants.get(find_spelling(name, self.variants) or "")

    def with_changes(
        self, now: float, model: str, values: Mapping[str, Any], aliases: Mapping[str, str]
    ) -> "SettingsTable":
        """Return the table with new `values` for a model or variant, and new targets for `aliases`.

        A value of None unsets a field, and an empty target removes an alias. `now` is Unix time.
        Load settings go to all models that share the load. Raises `ValueError` if the result would
        exceed the table's limits.
        """
        stamp = next_stamp(now, self.all_entries)
        entries = (AliasEntry(stamp, alias, target) for alias, target in aliases.items())
        own = {field: values[field] for field in values if field not in LOAD_FIELDS}
        table = self._with_changes(stamp, model, own, entries)
        if shared := {field: values[field] for field in LOAD_FIELDS if field in values}:
            for other in self.list_sharing(model):
                table = table._with_changes(stamp, other, shared, ())
        return table

    def with_variant(
        self,
        now: float,
        name: str,
        model: str,
        variant: Variant | None,
        settings: ModelSettings | None = None,
    ) -> "SettingsTable":
        """Return the table in which `name` is a `variant` of `model`, or with None is no longer
        one. `settings` replace all that the name has. Raises as `with_changes` does."""
        stamp = next_stamp(now, self.all_entries)
        values = {} if settings is None else msgspec.structs.asdict(settings)
        entry = AliasEntry(stamp, name, "" if variant is None else model, variant)
        try:
            # What other members, or this one after a restart, could not read must not be stored.
            msgspec.json.decode(msgspec.json.encode(entry), type=AliasEntry)
        except (msgspec.ValidationError, UnicodeError) as error:
            raise ValueError(f"the variant is too large or invalid: {error}") from error
        return self._with_changes(stamp, name, values, [entry])

    def without_variant(self, now: float, name: str) -> "SettingsTable":
        """Return the table without a variant, its settings, its aliases and its pin."""
        table = self.with_changes(now, name, {}, dict.fromkeys(self.aliases_of(name), ""))
        return table.without_pin(now, name).with_variant(now, name, "", None, ModelSettings())

    def without_pin(self, now: float, name: str) -> "SettingsTable":
        if name not in (*self.pinned.names, *self.pinned.outgoing):
            return self
        return self.with_choice(now, unpin_model(self.pinned, name), name)

    def _with_changes(
        self, stamp: int, model: str, values: Mapping[str, Any], aliases: Iterable[AliasEntry]
    ) -> "SettingsTable":
        old = next((entry for entry in self.entries if entry.model == model), SettingsEntry(model))
        stamps = old.stamps | dict.fromkeys(values, stamp)
        entry = SettingsEntry(model, msgspec.structs.replace(old.values, **values), stamps)
        # Two spellings of one alias would get the same stamp, so only the last counts.
        alias_entries = {alias.key: alias for alias in aliases}
        table = self.merge(SettingsTable((entry,), tuple(alias_entries.values())))
        self._check_no_settings_evicted(table, model, values)
        self._check_no_aliases_evicted(table, alias_entries)
        return table

    def _check_no_settings_evicted(
        self, table: "SettingsTable", model: str, values: Mapping[str, Any]
    ) -> None:
        """Raise ValueError if `merge` has dropped any model's settings to make `table` fit."""
        in_use = {name for name, settings in self.models.items() if settings != ModelSettings()}
        if any(value is not None for value in values.values()):
            in_use.add(model)
        else:
            in_use.discard(model)
        if in_use - table.models.keys():
            raise ValueError(
                f"the settings of all models may take {MAX_SETTINGS_BYTES >> 20} MiB, for at most "
                f"{MAX_CONFIGURED} models"
            )

    def _check_no_aliases_evicted(
        self, table: "SettingsTable", changes: Mapping[str, AliasEntry]
    ) -> None:
        wanted = {entry.key: entry for entry in self.aliases} | dict(changes)
        in_use = {key for key, entry in wanted.items() if entry.model}
        if len(in_use) > MAX_ALIASES:
            raise ValueError(f"at most {MAX_ALIASES} aliases and variants are allowed")
        if in_use - {entry.key for entry in table.aliases}:
            raise ValueError(f"the messages of all variants may take {MAX_ALIAS_BYTES >> 20} MiB")

    def with_pre_join_stamps(self) -> "SettingsTable":
        """Return the table of a node that was alone and joins a cluster. It then counts only for
        models and aliases of which the cluster knows nothing."""
        # `PRE_JOIN_STAMP` is the lowest stamp. It loses even to a field that was never set.
        stamps = dict.fromkeys(FIELDS, PRE_JOIN_STAMP)
        entries = tuple(msgspec.structs.replace(entry, stamps=stamps) for entry in self.entries)
        aliases = tuple(
            msgspec.structs.replace(entry, stamp=PRE_JOIN_STAMP) for entry in self.aliases
        )
        names = tuple(msgspec.structs.replace(entry, stamp=PRE_JOIN_STAMP) for entry in self.names)
        pins = list_changed_pins((), self.pinned, PRE_JOIN_STAMP) if self.pins else ()
        return SettingsTable(entries, aliases, names, pins)

    def merge(self, other: "SettingsTable", max_stamp: int = MAX_COUNT) -> "SettingsTable":
        """Return both tables merged, within the limits; see `replicated.merge`."""
        entries = replicated.merge(self.entries, other.entries, MAX_CONFIGURED, max_stamp)
        aliases = replicated.merge(self.aliases, other.aliases, MAX_ALIASES, max_stamp)
        table = SettingsTable(
            _keep_within(entries, MAX_SETTINGS_BYTES),
            _keep_within(aliases, MAX_ALIAS_BYTES),
            replicated.merge(self.names, other.names, MAX_CONFIGURED, max_stamp),
            replicated.merge(self.pins, other.pins, MAX_CONFIGURED, max_stamp),
            max(self.switched_at, other.switched_at if other.switched_at <= max_stamp else 0),
        )
        return table._restore_defaults(self, other)._restore_defaults(other, self)

    def _restore_defaults(self, kept: "SettingsTable", removed: "SettingsTable") -> "SettingsTable":
        """Give a created model its defaults back from `kept`, if it has survived a removal in
        `removed` that did not know of a pull or pin. That removal has cleared them."""
        table = self
        gone = {entry.name for entry in removed.names if not entry.current}
        with_defaults = {alias.name for alias in self.aliases if alias.holds_model_defaults}
        for alias in kept.aliases:
            name = alias.name
            has_survived = name in gone and name in kept.sources and name in self.sources
            # `merge_migrated` decides on those with defaults from Ollama.
            is_created = alias.holds_model_defaults and alias.variant and not alias.variant.ollama
            if not (has_survived and is_created):
                continue
            if name in with_defaults:
                continue  # It was created again after the removal, or is restored already.
            replaced = (entry for entry in self.all_entries if entry.key in (name, alias.key))
            stamp = next_stamp(0, replaced)
            settings = SettingsEntry(name, kept.for_model(name), dict.fromkeys(FIELDS, stamp))
            restored = msgspec.structs.replace(alias, stamp=stamp)
            table = table.merge(SettingsTable((settings,), (restored,)))
        return table


def _keep_within[EntryT](entries: tuple[EntryT, ...], max_bytes: int) -> tuple[EntryT, ...]:
    """Keep as many entries as fit, from the end: they are in ascending priority."""
    sizes = accumulate(len(msgspec.msgpack.encode(entry)) for entry in reversed(entries))
    return entries[sum(1 for size in sizes if size > max_bytes) :]
