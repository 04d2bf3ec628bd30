"""Two members update their tables apart, and then meet."""

import pytest

from pxd.bounds import MAX_COUNT
from pxd.cluster.aliases import OllamaOrigin, Variant
from pxd.cluster.model_entry import ModelEntry
from pxd.cluster.model_settings import MAX_CONFIGURED, ModelSettings, SettingsTable
from pxd.cluster.variant_migration import merge_migrated, migrate_variants

MANIFEST = "/ollama/manifests/example.org/library/lawyer/latest"
LAWYER = Variant(ollama=OllamaOrigin(generation_config="{}", manifest=MANIFEST, node="anna"))
PIRATE = ModelEntry(stamp=5, name="pirate", source="/pirate.gguf", current="a")
BEFORE = SettingsTable(names=(PIRATE,)).with_variant(1, "lawyer", "pirate", LAWYER)


def meet(changed: SettingsTable) -> SettingsTable:
    ours, theirs = migrate_variants(changed), migrate_variants(BEFORE)
    merged = merge_migrated(ours, theirs, MAX_COUNT)
    assert merged == merge_migrated(theirs, ours, MAX_COUNT)
    assert merged == merge_migrated(merged, theirs, MAX_COUNT)
    return merged


def test_an_unchanged_variant_is_a_model_with_its_own_modelfile():
    table = meet(BEFORE)
    assert (table.revision_of("lawyer"), table.defaults_of("lawyer")) == ("a", LAWYER)


def test_a_missed_removal_holds():
    table = meet(BEFORE.without_variant(2, "lawyer"))
    assert "lawyer" not in {*table.sources, *table.variants}


def test_a_missed_replacement_holds():
    table = meet(BEFORE.with_variant(2, "lawyer", "demo", Variant(), ModelSettings(system="Hi.")))
    assert "lawyer" not in table.sources
    assert table.model_of("lawyer") == "demo"


@pytest.mark.parametrize("node", ["anna", "ben"])
def test_a_missed_pull_of_other_weights_holds(node: str):
    entry = ModelEntry(stamp=2000, name="lawyer", source=MANIFEST, lineage=2000, current="b")
    changed = BEFORE.with_entry(entry.with_claim(node, 2000)).with_variant(2, "lawyer", "", None)
    table = meet(changed)
    assert (table.revision_of("lawyer"), table.defaults_of("lawyer")) == ("b", Variant())


def test_a_full_table_loses_no_model():
    names = (ModelEntry(stamp=6, name=f"m{n}", current="c") for n in range(MAX_CONFIGURED - 1))
    table = migrate_variants(BEFORE.merge(SettingsTable(names=tuple(names))))
    assert table.revision_of(table.model_of("lawyer")) == table.revision_of("pirate") == "a"
