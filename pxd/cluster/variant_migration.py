"""Migrates tables in which one of Ollama's models was a variant of another with its weights."""

from msgspec.structs import replace

from pxd.bounds import MAX_COUNT
from pxd.cluster.model_entry import ModelEntry
from pxd.cluster.model_settings import (
    LOAD_FIELDS,
    MAX_CONFIGURED,
    ModelSettings,
    SettingsEntry,
    SettingsTable,
)


def migrate_variants(table: SettingsTable) -> SettingsTable:
    """Make each such variant a model that has the same files, and keeps its own defaults.

    The stamps follow from the table, so all members arrive at the same result.
    """
    for alias in table.aliases:
        origin = alias.variant and alias.variant.ollama
        model = table.entry_of(alias.model)
        if not (alias.variant and origin and model and alias.name in table.variants):
            continue
        if not model.current or len(table.sources) > MAX_CONFIGURED:
            continue  # It stays a variant, rather than evict a model.
        name = alias.name
        old = table.entry_of(name) or ModelEntry(stamp=0, name=name)
        stamps = (entry.stamp for entry in table.entries if entry.model == name)
        stamp = min(max(alias.stamp, old.stamp, *stamps) + 1, MAX_COUNT)
        entry = ModelEntry(
            stamp=stamp,
            name=name,
            source=origin.manifest,
            lineage=stamp,
            current=model.served,
            claims=old.claims,
            is_private=alias.variant.is_private,
        )
        shared = ModelSettings(**table.for_model(model.name).load_values)
        migrated = SettingsTable(
            entries=(SettingsEntry(name, shared, dict.fromkeys(LOAD_FIELDS, stamp)),),
            aliases=(replace(alias, stamp=stamp, model=name),),
            names=(entry.with_claim(origin.node, stamp) if origin.node else entry,),
        )
        table = table.merge(migrated)
    return table


def merge_migrated(ours: SettingsTable, theirs: SettingsTable, max_stamp: int) -> SettingsTable:
    """Merge the tables of two members, of which one may have migrated a variant that the other had
    removed or replaced before. That model goes too, as its files have another's Modelfile."""
    models = {alias.key: alias.model for alias in ours.merge(theirs, max_stamp).aliases}

    def without_outdated(table: SettingsTable) -> SettingsTable:
        outdated = {
            alias.name
            for alias in table.aliases
            if alias.variant and alias.variant.ollama and alias.holds_model_defaults
            if models.get(alias.key) != alias.model
        }
        names = tuple(
            replace(entry, stamp=min(entry.stamp + 1, MAX_COUNT), current="", next="")
            if entry.current and entry.name in outdated
            else entry
            for entry in table.names
        )
        return replace(table, names=names)

    return without_outdated(ours).merge(without_outdated(theirs), max_stamp)
