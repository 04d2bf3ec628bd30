"""Creates and removes variants: names with their own defaults for a model's requests."""

import re
import shlex
from typing import Any

from msgspec.structs import replace

from pxd.admin.operations.replicated_state import ReplicatedState
from pxd.api_types.operations import CreatedVariant, VariantDefinition
from pxd.api_types.stored import RemovedModel
from pxd.cluster.aliases import VARIANT_PATTERN, Variant
from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_names import normalize_model_name
from pxd.cluster.model_settings import (
    LOAD_FIELDS,
    ModelSettings,
    NamedVariant,
    SettingsTable,
    validate_settings,
)
from pxd.models.catalog import find_catalog_entry, match_model_name
from pxd.models.modelfile_syntax import translate_parameters
from pxd.models.name_advice import unknown_model_advice
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.manager import ModelManager
from pxd.store.core.names import find_name, find_variant, follow_alias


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
        """Make a variant, or replace the one of that name.

        Args:
            may_pull: Whether to pull the base if the cluster lacks it. Its weights arrive later.
            hub_only: Ignore the models that other programs keep on this machine.
        """
        name = self._check_name(requested_name)
        if hub_only and name in self._table.private_names:
            raise _name_taken_error(name, "")
        try:
            values, seed, context = translate_parameters(definition.parameters)
            if definition.system is not None:
                values |= validate_settings({"system": definition.system}, str.upper)
        except ValueError as error:
            raise ChoiceError("bad_setting", str(error)) from error
        if not hub_only:
            await self._manager.unpulled.use(definition.base)
        base = self._find_base(definition.base)
        if base and hub_only and base.name in self._table.private_names:
            base = None
        self._check_context(context, base.model if base else "")
        notes: tuple[str, ...] = ()
        is_fetching = False
        # As with `pxd pull`, a path is read again.
        if may_pull and (base is None or definition.base.startswith("/")):
            pull = await self._manager.pull(definition.base, hub_only=hub_only, reserved_name=name)
            base = self._find_base(pull.variant or pull.name)
            notes = pull.notes
            is_fetching = pull.state != "here"
        if base is None:
            advice = unknown_model_advice(definition.base, self._table.public_sources)
            raise ChoiceError("unknown_model", f"there is no model {definition.base!r}.{advice}")
        if (alias := self._table.find_alias(name)) is not None:
            notes += (f"{name} no longer refers to {self._table.alias_targets[alias]}.",)
        variant = _derive(base.defaults, definition, seed)
        settings = replace(base.settings, **values)

        def change(table: SettingsTable) -> SettingsTable:
            if name.lower() in map(str.lower, table.sources):
                raise _name_taken_error(name, name)
            return table.with_variant(self._cluster.now(), name, base.model, variant, settings)

        try:
            confirmations = await self._replicated_state.change_model_settings(change)
        except ValueError as error:
            raise ChoiceError("full", f"{name} cannot be created: {error}") from error
        return CreatedVariant(name, base.model, confirmations, notes, is_fetching)

    def _check_name(self, requested_name: str) -> str:
        """Return the spelling under which a variant is stored."""
        name = normalize_model_name(requested_name)
        if variant := self._table.find_variant(name):
            return variant.name
        if not re.match(VARIANT_PATTERN, name):
            raise ChoiceError(
                "bad_alias",
                f"{name[:100]!r} cannot be a name: use up to 96 letters, digits and _.:+@-, and "
                "begin with a letter or digit",
            )
        if model := match_model_name(name, self._table.sources):
            raise _name_taken_error(name, "" if model in self._table.private_names else model)
        if entry := find_catalog_entry(name):
            raise _name_taken_error(name, entry.name)
        return name

    def _find_base(self, requested: str) -> NamedVariant | None:
        """Return the model that a name means, with the defaults that a new variant copies."""
        table = self._table
        if variant := find_variant(table, requested):
            own = replace(table.for_model(variant.name), **dict.fromkeys(LOAD_FIELDS))
            return replace(variant, settings=own)
        model = find_name(follow_alias(table, requested), table.sources)
        return NamedVariant(model, model, ModelSettings(), Variant()) if model else None

    def _check_context(self, context: Any, model: str) -> None:
        if context is not None and context != self._table.for_model(model).context:
            tokens = context if isinstance(context, int) else "TOKENS"
            raise ChoiceError(
                "bad_setting",
                "PARAMETER num_ctx: all variants of a model share its context. Remove that line, "
                f"or first run `pxd set {shlex.quote(model or 'MODEL')} --context {tokens}`",
            )

    async def remove(self, variant: NamedVariant) -> RemovedModel:
        aliases = self._table.aliases_of(variant.name)
        await self._replicated_state.change_model_settings(
            lambda table: table.without_variant(self._cluster.now(), variant.name)
        )
        return RemovedModel(model=variant.name, aliases=aliases, variant_of=variant.model)

    async def release(self, model: str) -> None:
        """Make sure that no variant needs a model which is about to be removed."""
        variants = self._table.variants_of(model)
        staying = [variant.name for variant in variants if not variant.defaults.ollama]
        if staying := staying or await self._manager.variants.move_variants(model):
            raise ChoiceError(
                "in_use",
                f"nothing was removed, because variants need the files of {model}. To remove "
                f"them too: `pxd rm {shlex.join([*staying, model])}`",
            )


def _derive(base: Variant, definition: VariantDefinition, seed: int | None) -> Variant:
    return Variant(
        messages=base.messages if definition.messages is None else definition.messages,
        seed=base.seed if seed is None else seed,
        license=definition.license or base.license,
        ollama=base.ollama and replace(base.ollama, manifest="", digest="", node=""),
    )


def _name_taken_error(name: str, model: str) -> ChoiceError:
    which = f"the model {model}" if model and model != name else "a model"
    return ChoiceError("exists", f"{name} is the name of {which}; choose another")
