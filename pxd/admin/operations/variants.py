"""Carries out `pxd create` and `pxd cp`, which give a name its own defaults for requests.

A name that is made from another name is a variant, and follows its model. One that is made from a
path is a model, with its own copy of the files.
"""

import re
import shlex
from functools import partial

from msgspec.structs import replace

from pxd.admin.operations.replicated_state import ReplicatedState
from pxd.api_types.operations import CreatedVariant, VariantDefinition
from pxd.api_types.stored import RemovedModel
from pxd.cluster.aliases import VARIANT_PATTERN, Variant, find_spelling
from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_entry import ModelEntry
from pxd.cluster.model_names import normalize_model_name, split_adapter
from pxd.cluster.model_settings import (
    LOAD_FIELDS,
    ModelSettings,
    NamedVariant,
    SettingsTable,
    validate_settings,
)
from pxd.cluster.replicated import next_stamp
from pxd.models.catalog import find_catalog_entry, match_model_name
from pxd.models.modelfile_syntax import translate_parameters
from pxd.models.name_advice import unknown_model_advice
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.manager import ModelManager
from pxd.store.core.names import find_exact, find_name, follow_alias
from pxd.store.core.updates import point_to
from pxd.views.messages import with_lines


class Variants:
    """Methods raise `ChoiceError` for bad input, and `AccessError` if storing fails."""

    def __init__(
        self, cluster: Cluster, replicated_state: ReplicatedState, manager: ModelManager
    ) -> None:
        self._cluster = cluster
        self._replicated_state = replicated_state
        self._manager = manager

    @property
    def _table(self) -> SettingsTable:
        return self._cluster.model_settings

    async def create(
        self,
        requested_name: str,
        definition: VariantDefinition,
        *,
        may_pull: bool = True,
        hub_only: bool = False,
    ) -> CreatedVariant:
        """Make a name, or replace one that was made in this way or by Ollama.

        Args:
            may_pull: Whether to pull the base if the cluster lacks it. Its weights arrive later.
            hub_only: Ignore the models that other programs keep on this machine.
        """
        name = self._check_name(requested_name)
        if hub_only and name in self._table.private_names:
            raise _name_taken_error(name, "")
        try:
            values, seed, context, without_effect = translate_parameters(definition.parameters)
            if definition.system is not None:
                values |= validate_settings({"system": definition.system}, str.upper)
        except ValueError as error:
            raise ChoiceError("bad_setting", str(error)) from error
        own = Variant(messages=definition.messages, seed=seed, license=definition.license)
        notes = [f"No effect in pxd: {', '.join(without_effect)}."] if without_effect else []
        source = definition.base
        is_path = may_pull and source.startswith("/") and not any(split_adapter(source))

        async def check_context(model: str, revision: str) -> None:
            if context:
                notes.append(await self._check_context(context, model, revision, name))

        def save(table: SettingsTable, base: NamedVariant) -> SettingsTable:
            settings = replace(base.settings, **values)
            try:
                return self._with_name(table, name, base.model, own.over(base.defaults), settings)
            except ValueError as error:
                raise ChoiceError("full", f"{name} cannot be created: {error}") from error

        blank = NamedVariant(name, name, ModelSettings(), Variant())

        async def set_with_defaults(entry: ModelEntry) -> None:
            # In two changes, a request between them would get the weights with another prompt.
            await self._replicated_state.change_model_settings(
                lambda table: save(table.with_entry(entry), blank)
            )

        if not (hub_only or is_path):
            await self._manager.unpulled.use(source)
        base = None if is_path else self._find_base(source, name)
        if base and hub_only and base.name in self._table.private_names:
            base = None
        if name in self._table.sources and not (base and base.model == name):
            notes.append(f"This replaces the model that was called {name} in pxd.")
        if (alias := self._table.find_alias(name)) is not None:
            notes.append(f"{name} no longer refers to {self._table.alias_targets[alias]}.")
        is_fetching = False
        if base:
            await check_context(base.model, self._table.revision_of(base.model))
            if base.model == name and name in self._table.private_names:
                await self._manager.pull(name)  # Keys may use every name that was created.
        elif may_pull:
            save(self._table, blank)  # What cannot be stored is refused before any file changes.
            pull = await self._manager.pull(
                source,
                hub_only=hub_only,
                reserved_name=name,
                created_name=name if is_path else "",
                set_entry=set_with_defaults if is_path else None,
                extra_check=check_context,
            )
            base = blank if is_path else self._find_base(pull.name, name)
            notes += pull.notes
            is_fetching = pull.state != "here"
        if base is None:
            advice = unknown_model_advice(source, self._table.public_sources)
            raise ChoiceError("unknown_model", f"there is no model {source!r}.{advice}")
        confirmations = await self._replicated_state.change_model_settings(partial(save, base=base))
        return CreatedVariant(name, base.model, confirmations, tuple(notes), is_fetching)

    def _with_name(
        self, table: SettingsTable, name: str, model: str, own: Variant, settings: ModelSettings
    ) -> SettingsTable:
        """Return the table in which `name` has these defaults, and the weights of `model`."""
        now = self._cluster.now()
        if model == name:
            settings = replace(settings, **table.for_model(name).load_values)
        self._check_name(name)  # Another command may have taken it meanwhile.
        changed = table.with_variant(now, name, model, own, settings)
        if model == name or name not in table.sources:
            return changed
        self.refuse_if_followed(name)
        old = table.entry_of(name)
        return changed.with_entry(point_to(old, next_stamp(now, table.names), name, "", ""))

    def _check_name(self, requested_name: str) -> str:
        """Return the spelling under which a name is stored."""
        name = normalize_model_name(requested_name)
        if not re.match(VARIANT_PATTERN, name):
            raise ChoiceError(
                "bad_alias",
                f"{name[:100]!r} cannot be a name: use up to 96 letters, digits and _.:+@-, and "
                "begin with a letter or digit",
            )
        made = [entry.name for entry in self._table.names if entry.current and entry.has_modelfile]
        if known := find_spelling(name, (*made, *self._table.variants)):
            return known
        if model := match_model_name(name, self._table.sources):
            raise _name_taken_error(name, "" if model in self._table.private_names else model)
        if entry := find_catalog_entry(name):
            raise _name_taken_error(name, entry.name)
        return name

    def _find_base(self, requested: str, name: str) -> NamedVariant | None:
        """Return the model that `requested` means, with the defaults that `name` copies. Those of
        another model are not copied, but followed."""
        table = self._table
        base = find_exact(table, requested) or find_name(
            follow_alias(table, requested), table.sources
        )
        if base is None:
            return None
        model = table.model_of(base)
        if base == model != name:
            return NamedVariant(base, model, ModelSettings(), Variant())
        # A model that is made from its own variant has nothing left to inherit from.
        variant = table.variants.get(base) if model == name else None
        settings = variant.settings if variant else table.for_model(base)
        defaults = variant.defaults if variant else table.defaults_of(base)
        return NamedVariant(base, model, replace(settings, **dict.fromkeys(LOAD_FIELDS)), defaults)

    async def _check_context(self, wanted: int, model: str, revision: str, name: str) -> str:
        """Return a note on the context that a model gets, or refuse a `num_ctx` beyond that."""
        context = await self._manager.forecast_context(model, revision)
        if wanted <= context:
            return (
                f"PARAMETER num_ctx {wanted} has no effect: {name} gets a context of {context:,}."
            )
        command = f"`pxd set {shlex.quote(model)} --context {wanted}`"
        advice = f"Remove that line, create {name}, and then run {command}"
        if model in self._table.sources:
            advice = f"Remove that line, or first run {command}"
        problem = f"PARAMETER num_ctx {wanted}: {model} gets a context of {context:,} tokens"
        raise ChoiceError("bad_setting", with_lines(problem, advice))

    async def remove(self, variant: NamedVariant) -> RemovedModel:
        aliases = self._table.aliases_of(variant.name)
        await self._replicated_state.change_model_settings(
            lambda table: table.without_variant(self._cluster.now(), variant.name)
        )
        return RemovedModel(model=variant.name, aliases=aliases, variant_of=variant.model)

    async def unpin(self, name: str) -> None:
        await self._replicated_state.change_model_settings(
            lambda table: table.without_pin(self._cluster.now(), name)
        )

    def refuse_if_followed(self, model: str) -> None:
        """Make sure that no variant needs a model which is about to be removed."""
        if names := [variant.name for variant in self._table.variants_of(model)]:
            raise ChoiceError(
                "in_use",
                f"nothing was removed, because variants need the files of {model}. To remove "
                f"them too: `pxd rm {shlex.join([*names, model])}`",
            )


def _name_taken_error(name: str, model: str) -> ChoiceError:
    which = f"the model {model}" if model and model != name else "a model"
    return ChoiceError("exists", f"{name} is the name of {which}; choose another")
