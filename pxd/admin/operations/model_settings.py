"""Shows and changes the settings and aliases of models. `ReplicatedState` replicates them.

Throughout, `requested_name` is what the user typed, which may be a plain alias or a short form, and
`name` is the exact name of a model or a variant.
"""

import re
import shlex
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
import trio

from pxd.admin.operations.replicated_state import ReplicatedState
from pxd.admin.status.layouts import describe_loaded_layouts
from pxd.admin.status.settings_view import describe_model, describe_variant
from pxd.api_types.operations import Confirmations, SettingsChange, SettingsView
from pxd.cluster.aliases import ALIAS_PATTERN
from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_names import suggest_names
from pxd.cluster.model_settings import (
    FIELDS,
    LOAD_FIELDS,
    ModelSettings,
    NamedVariant,
    SettingsTable,
    validate_settings,
)
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.model_options import ModelOptions
from pxd.models.catalog import catalog, find_catalog_entry, match_model_name
from pxd.models.config import ModelConfig
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import export_metadata, read_model_header
from pxd.models.name_advice import unknown_model_advice
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.manager import ModelManager
from pxd.serving.model_manager.settings_fit import format_undo
from pxd.serving.model_manager.shared_loads import find_load
from pxd.serving.model_manager.unsplittable import explain_unsplittable
from pxd.serving.requests.find_model import is_preparing_model
from pxd.store.core.manifest import is_hub_id
from pxd.store.core.names import active_aliases, find_variant, follow_alias, resolve_alias
from pxd.store.threads import in_thread

FILES_TIMEOUT_S = 10.0
DESCRIBE_TIMEOUT_S = 18.0
"""Together with `FILES_TIMEOUT_S`, this stays below the CLI's timeout."""


class SettingsManager:
    """The settings and aliases that all nodes share. Methods raise `ChoiceError` for bad input,
    and then nothing has changed."""

    def __init__(
        self, cluster: Cluster, replicated_state: ReplicatedState, manager: ModelManager
    ) -> None:
        self._cluster = cluster
        self._replicated_state = replicated_state
        self._model_manager = manager

    @property
    def table(self) -> SettingsTable:
        return self._cluster.model_settings

    def resolve(self, requested_name: str) -> str:
        """Resolve an alias or a variant to its model. Any other name is returned unchanged."""
        return resolve_alias(self.table, requested_name)

    def find_variant(self, requested_name: str) -> NamedVariant | None:
        return find_variant(self.table, requested_name)

    def follow_alias(self, requested_name: str) -> str:
        """Like `resolve`, but a variant stays one, in its exact spelling."""
        variant = self.find_variant(requested_name)
        return variant.name if variant else follow_alias(self.table, requested_name)

    def aliases(self) -> dict[str, str]:
        """Return the target of each plain alias that is in force."""
        return active_aliases(self.table)

    def aliases_of(self, model: str) -> list[str]:
        return [alias for alias, target in self.aliases().items() if target == model]

    def list_absent_models(self, names: Iterable[str]) -> list[str]:
        """Return those of `names` that the cluster has yet to pull. Refuse a name that no pull
        could download, since it is probably mistyped."""
        known = self.table.public_sources
        known = known | {name: name for name in self.table.variants}
        absent = [name for name in names if not match_model_name(name, known)]
        for name in absent:
            if not (find_catalog_entry(name) or is_hub_id(name.partition(":")[0])):
                message = f"there is no model {name!r}; {suggest_names(name, known)}"
                raise ChoiceError("bad_model", message)
        return absent

    async def show(self, requested_name: str) -> SettingsView:
        """Return the settings of a model or a variant, and the defaults in its files. This never
        asks the hub."""
        variant = self.find_variant(requested_name)
        name = variant.model if variant else self._resolve_model(requested_name)

        def describe(config: ModelConfig) -> SettingsView:
            if variant:
                return describe_variant(self.table, variant, config)
            return describe_model(
                name, self.table.for_model(name), config, self.table.defaults_of(name)
            )

        view = None
        problem = "the machines that have them are slow"  # Stays if the timeout expires.
        with trio.move_on_after(FILES_TIMEOUT_S):
            try:
                view = describe(await self._model_manager.store.config(name))
                problem = ""
            except (ModelError, OSError) as error:
                problem = str(error)
        view = view or describe(ModelConfig({}))
        model = self._cluster.get_model_plan(find_load(self._cluster, name))
        return msgspec.structs.replace(
            view,
            aliases=self.aliases_of(view.model),
            variants=[variant.name for variant in self.table.variants_of(view.model)],
            unread=problem,
            tool_calls=self._model_manager.specs.tool_support(name).summary,
            layouts=describe_loaded_layouts(model, self._cluster.members) if model else [],
        )

    async def read_gguf_metadata(self, model: str, *, with_arrays: bool) -> dict[str, Any]:
        """Return what `export_metadata` does for a GGUF model; nothing if its files are away."""
        with trio.move_on_after(FILES_TIMEOUT_S), suppress(ModelError, OSError):
            directory = await self._model_manager.store.metadata(model, use_hub=False)
            header = await in_thread(read_model_header, directory)
            return await in_thread(partial(export_metadata, header, with_arrays=with_arrays))
        return {}

    async def show_with_split_note(self, requested_name: str) -> SettingsView:
        """Like `show`, and say whether the model can be split, which may take seconds."""
        view = await self.show(requested_name)
        # `unread` says why the model's files could not be read.
        if view.unread:
            return view
        note = "Whether it can be split is not known yet; `pxd pin` checks that."
        with trio.move_on_after(DESCRIBE_TIMEOUT_S):
            note = await self._explain_splittability(view.variant_of or view.model)
        return msgspec.structs.replace(view, split_note=note)

    async def _explain_splittability(self, name: str) -> str:
        """Say if a GGUF model cannot be split. It is described now, unless it has been before."""
        options = self.table.for_model(name).options
        members = self._cluster.members
        planned = self._cluster.get_model_plan(name)
        if planned and planned.spec.is_known:
            return explain_unsplittable(name, planned.spec, options.context, members)
        copies = (copy for record in self._cluster.live_records() for copy in record.models)
        if not any(copy.name == name and copy.details.format == "gguf" for copy in copies):
            return ""
        try:
            spec = await self._model_manager.specs.spec(name, options)
        except (ModelError, ExecutorError, ExecutorDied, OSError) as error:
            return f"This machine cannot tell whether it can be split: {error}"
        return explain_unsplittable(name, spec, options.context, members)

    async def change(
        self,
        requested_name: str,
        values: Mapping[str, Any],
        aliases: Collection[str] = (),
        removed: Collection[str] = (),
    ) -> SettingsChange:
        """Change the settings and aliases of a model or a variant. Also raises `AccessError` if
        storing fails.

        Args:
            values: New values by setting. None unsets one.
            aliases: The aliases to add. An alias of another model moves to this one.
            removed: The aliases to remove.
        """
        variant = self.find_variant(requested_name)
        name = variant.name if variant else self._resolve_model(requested_name)
        values = parse_settings(values)
        model = self.table.model_of(name)
        if variant and values.keys() == FIELDS.keys():
            # `--unset all` makes it like its model, and does not reset that too.
            unset = {field for field in LOAD_FIELDS if values[field] is None}
            values = {field: value for field, value in values.items() if field not in unset}
        if aliases and name in self.table.private_names:
            remedy = f"`pxd pull {shlex.quote(name)}` first"
            raise ChoiceError("bad_alias", f"only a model that was pulled has aliases; {remedy}")
        # The new model of each alias. An empty name removes the alias.
        targets = {self._find_alias_of(name, alias): "" for alias in removed}
        targets |= {self._check_new_alias(alias): name for alias in aliases}
        note, costs = await self._check_options(find_load(self._cluster, name) or model, values)
        # Tell the user which aliases are taken from other models. An unused one resolves to itself.
        moved = {}
        for alias in aliases:
            old_target = self.follow_alias(alias)
            if old_target not in (alias, name):
                moved[alias] = old_target
        old = self.table.for_model(model)
        others = set(self.table.list_sharing(name)) - {name} - self.table.private_names
        confirmations = await self.store(name, values, targets)
        shared = self.table.for_model(model).load_values
        settings = msgspec.structs.replace(self.table.for_model(name), **shared)
        undo = format_undo(name, old.options, settings.options)
        if others and shared != old.load_values:
            costs = f"The load is shared, so this changes {', '.join(sorted(others))} too.\n{costs}"
        return SettingsChange(
            name, settings, self.aliases_of(name), moved, confirmations, note, costs.strip(), undo
        )

    async def _check_options(self, name: str, values: Mapping[str, Any]) -> tuple[str, str]:
        """Check that a model supports `values`, and fits with them. Return as `check_fit` does."""
        if values.keys().isdisjoint(ModelOptions.__struct_fields__):
            return "", ""
        options = msgspec.structs.replace(self.table.for_model(name), **values).options
        try:
            if values.get("context") or values.get("kv_bits") or values.get("vision") == "on":
                await self._model_manager.check_options(name, options)
            return await self._model_manager.check_fit(name, options)
        except (ModelError, ExecutorError, ExecutorDied, OSError) as error:
            raise ChoiceError("bad_model", f"cannot change {name}: {error}") from error

    async def store(
        self, name: str, values: Mapping[str, Any], targets: Mapping[str, str] | None = None
    ) -> Confirmations:
        """Publish checked `values`. `targets` maps aliases to their models, or to "" to remove."""
        change = partial(
            SettingsTable.with_changes,
            now=self._cluster.now(),
            model=name,
            values=values,
            aliases=targets or {},
        )
        try:
            return await self._replicated_state.change_model_settings(change)
        except ValueError as error:
            raise ChoiceError(
                "full", f"{error}; `pxd set MODEL --unset all` frees space"
            ) from error

    def _resolve_model(self, requested_name: str) -> str:
        """Return a model's exact name. A removed model keeps its settings, so it is found too."""
        table = self.table
        known = self.table.sources
        # A name that is no longer a variant has only emptied settings.
        former = {alias.name for alias in table.aliases if alias.name not in known}
        former = {name for name in former if table.for_model(name) == ModelSettings()}
        named = {*table.models, *table.alias_targets.values()} - former - table.variants.keys()
        with_settings = {name: name for name in named}
        name = match_model_name(self.resolve(requested_name), with_settings | known)
        if name is None and is_preparing_model(self._cluster):
            raise ChoiceError(
                "not_settled",
                f"{requested_name!r} is not among the models yet, but one is still being prepared; "
                "`pxd status` shows its progress. Try again when it is done",
            )
        if name is None:
            advice = unknown_model_advice(
                requested_name, table.public_sources, self._cluster.usual().nodes
            )
            raise ChoiceError("unknown_model", f"there is no model {requested_name!r}.{advice}")
        return name

    def _find_alias_of(self, name: str, requested_name: str) -> str:
        self._refuse_variant(requested_name)
        alias = self.table.find_alias(requested_name)
        if alias is None or self.table.alias_targets[alias] != name:
            aliases = ", ".join(self.table.aliases_of(name)) or "none"
            raise ChoiceError(
                "bad_alias", f"{requested_name!r} is not an alias of {name}, which has {aliases}"
            )
        return alias

    def _refuse_variant(self, alias: str) -> None:
        """Keep a command for aliases from discarding a variant's defaults."""
        if variant := self.table.find_variant(alias):
            remedy = f"`pxd rm {shlex.quote(variant.name)}` removes it"
            raise ChoiceError("bad_alias", f"{alias} is a variant of {variant.model}; {remedy}")

    def _check_new_alias(self, alias: str) -> str:
        self._refuse_variant(alias)
        if not re.match(ALIAS_PATTERN, alias):
            raise ChoiceError(
                "bad_alias",
                f"{alias[:100]!r} cannot be an alias: use up to 96 letters, digits and _.:+@-, "
                "and begin with a letter or digit",
            )
        known = self.table.sources | {entry.name: entry.name for entry in catalog()}
        if model := match_model_name(alias, known):
            raise ChoiceError(
                "bad_alias", f"{alias} already refers to the model {model}; choose another"
            )
        return alias


def parse_settings(values: Mapping[str, Any]) -> dict[str, Any]:
    """Validate settings with `validate_settings`, and raise `ChoiceError` for a bad one."""
    try:
        return validate_settings(values)
    except ValueError as error:
        raise ChoiceError("bad_setting", str(error)) from error
