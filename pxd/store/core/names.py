"""Finds the name of a model by what a user typed, and names new models."""

from collections.abc import Collection, Mapping

from pxd.cluster.aliases import find_spelling
from pxd.cluster.model_names import (
    full_name,
    is_same_source,
    normalize_model_name,
    shortest_unique_name,
)
from pxd.cluster.model_settings import NamedVariant, SettingsTable
from pxd.models.catalog import find_catalog_entry, match_model_name
from pxd.settings import GGUF
from pxd.store.core.manifest import Copy


def find_name(requested: str, sources: Mapping[str, str]) -> str | None:
    """Return the model that has exactly this source, or that a short name means.

    Requests match more loosely. A pull must not take ben/tiny for an update of a local "tiny".
    """
    if "/" not in requested:
        return match_model_name(requested, sources)
    if requested.startswith("/"):
        return next((name for name, source in sources.items() if source == requested), None)
    requested = normalize_model_name(requested)
    if name := find_ignoring_case(requested, sources):
        return name
    return next((name for name in sources if is_same_source(sources[name], requested)), None)


def find_ignoring_case(name: str, names: Collection[str]) -> str | None:
    return next((other for other in names if other.lower() == name.lower()), None)


def choose_name(
    typed: str, source: str, revision: str, table: SettingsTable, reserved: str = ""
) -> str:
    """Name a model with a new `source` after what the user typed, or after the end of its path.

    If the name is taken, it is shared only with the same files, and never if `pxd create` has made
    it, as it then has its own defaults. A variant is about to get the name `reserved`.
    """
    is_path = source.startswith("/")
    name = normalize_model_name(typed)
    entry = find_catalog_entry(name)
    # Use the catalog's full name, but do not expand a short one for another program's file:
    # Ollama's `smollm2` has another size than the catalog's.
    if entry and (entry.name == name.lower() or not is_path):
        name = entry.name
    elif not name or name.startswith("/"):
        name = shortest_unique_name(source)
    elif name.endswith(GGUF):
        name = full_name(source) if is_path else source
    names = [*table.sources, *table.variants, reserved]
    taken = find_ignoring_case(name, names)
    if taken is None:
        return name
    holder = table.entry_of(taken)
    is_created = holder and holder.current and not holder.source
    if table.revision_of(taken) == revision and not is_created:
        return taken
    other = shortest_unique_name(source, names)
    # A hub id may itself be taken, by a variant.
    return f"{other}-{revision[:6]}" if find_ignoring_case(other, names) else other


def name_orphan(copy: Copy, table: SettingsTable) -> str:
    """Return a name that was never used, for files whose name now means another model."""
    taken = {*table.sources, *table.variants, *(entry.name for entry in table.names)}
    name = copy.name
    while find_ignoring_case(name, taken):
        name += f"-{copy.manifest.revision[:6]}"
    return name


def find_exact(table: SettingsTable, requested: str) -> str | None:
    """Return the model or variant that has this very name, alias or source, in any spelling."""
    name = normalize_model_name(follow_alias(table, requested))
    by_source = (model for model, source in table.sources.items() if is_same_source(source, name))
    return find_spelling(name, (*table.sources, *table.variants)) or next(by_source, None)


def follow_alias(table: SettingsTable, requested: str) -> str:
    """Return the model or variant that the plain alias `requested` stands for; anything else
    unchanged. An alias never hides a model, not even one that came after it."""
    alias = table.find_alias(requested)
    if alias is None or find_ignoring_case(normalize_model_name(requested), table.sources):
        return requested
    return table.alias_targets[alias]


def find_variant(table: SettingsTable, requested: str) -> NamedVariant | None:
    """Return the variant that `requested` names, perhaps by an alias."""
    return table.find_variant(follow_alias(table, requested))


def resolve_alias(table: SettingsTable, requested: str) -> str:
    """Return the model of the alias or variant `requested`; anything else unchanged."""
    variant = find_variant(table, requested)
    return variant.model if variant else follow_alias(table, requested)


def active_aliases(table: SettingsTable) -> dict[str, str]:
    """Return the target of each alias that `follow_alias` follows."""
    return {
        alias: model
        for alias, model in table.alias_targets.items()
        if follow_alias(table, alias) != alias
    }
