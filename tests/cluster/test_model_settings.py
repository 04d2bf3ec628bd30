"""Tables of model settings merge to the same result, and lose no change without saying so."""

from functools import reduce
from itertools import permutations

import msgspec
import pytest

from pxd.cluster import model_settings
from pxd.cluster.aliases import Variant
from pxd.cluster.model_entry import ModelEntry
from pxd.cluster.model_settings import ModelSettings, SettingsTable
from pxd.model_options import ModelOptions
from pxd.store.core.updates import point_to

EMPTY = SettingsTable()


def test_concurrent_changes_merge_to_the_same_table_in_any_order() -> None:
    base = EMPTY.with_changes(10, "a", {"system": "Old.", "top_k": 5}, {"coder": "a", "gone": "a"})
    tables = (
        base,
        base.with_changes(11, "a", {"system": "New."}, {"gone": ""}),
        # This node's clock is behind.
        base.with_changes(3, "a", {"top_k": None, "temperature": 0.0}, {}),
        base.with_changes(11, "b", {"context": 4096}, {"Coder:latest": "b"}),
    )
    merged = [reduce(SettingsTable.merge, order, EMPTY) for order in permutations(tables)]
    assert len({table.digest for table in merged}) == 1
    table = msgspec.json.decode(msgspec.json.encode(merged[0]), type=SettingsTable)
    assert table.digest == merged[0].digest
    assert table.for_model("a") == ModelSettings(system="New.", temperature=0.0)
    assert table.for_model("b").options == ModelOptions(context=4096)
    assert table.alias_targets == {"Coder:latest": "b"}
    assert table.find_alias("coder") == "Coder:latest"


def test_merge_breaks_ties_deterministically_and_ignores_future_stamps() -> None:
    one, other = (EMPTY.with_changes(10, "a", {"top_k": k}, {"x": "a"}) for k in (1, 2))
    assert one.merge(other) == other.merge(one)
    assert EMPTY.merge(one, max_stamp=9_999) == EMPTY


def test_pre_join_settings_do_not_override_the_clusters_settings() -> None:
    cluster = EMPTY.with_changes(10, "served", {}, {"coder": "served"})
    alone = EMPTY.with_changes(20, "served", {"context": 512}, {})
    alone = alone.with_changes(20, "own", {"top_k": 3}, {"coder": "own", "mine": "own"})
    table = cluster.merge(alone.with_pre_join_stamps()).with_changes(30, "own", {"min_p": 0.1}, {})
    assert table.models == {"served": ModelSettings(), "own": ModelSettings(top_k=3, min_p=0.1)}
    assert table.alias_targets == {"coder": "served", "mine": "own"}


def test_with_changes_refuses_to_exceed_size_or_alias_limits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(model_settings, "MAX_SETTINGS_BYTES", 1000)
    monkeypatch.setattr(model_settings, "MAX_ALIASES", 2)
    table = EMPTY.with_changes(10, "a", {"system": "x" * 600}, {"one": "a", "two": "a"})
    with pytest.raises(ValueError, match="settings of all models"):
        table.with_changes(11, "b", {"system": "x" * 600}, {})
    with pytest.raises(ValueError, match="aliases and variants are allowed"):
        table.with_changes(11, "a", {}, {"three": "a"})
    table = table.with_changes(11, "a", {"system": None}, {"one": "", "three": "a"})
    table = table.with_changes(12, "b", {"system": "x" * 600}, {})
    assert (set(table.alias_targets), len(table.for_model("b").system or "")) == (
        {"two", "three"},
        600,
    )


@pytest.mark.parametrize("is_replaced", [False, True], ids=["removed", "replaced"])
def test_a_created_model_that_survives_its_removal_keeps_its_defaults(is_replaced: bool) -> None:
    entry = ModelEntry(stamp=1000, name="tutor", current="a").with_claim("anna", 1000)
    defaults, settings = Variant(seed=7), ModelSettings(system="Teach.")
    before = EMPTY.with_entry(entry).with_variant(1, "tutor", "tutor", defaults, settings)
    pinned = before.with_entry(entry.with_claim("ben", 3000))
    removed = before
    if is_replaced:
        removed = before.with_variant(5, "tutor", "demo", Variant(), ModelSettings(system="Hi."))
    removed = removed.with_entry(point_to(entry, 5000, "tutor", "", ""))
    assert before.merge(removed) == removed

    merged = removed.merge(pinned)
    assert merged == pinned.merge(removed) == merged.merge(removed) == merged.merge(pinned)
    assert merged.revision_of("tutor") == "a"
    assert (merged.defaults_of("tutor"), merged.for_model("tutor")) == (defaults, settings)

    again = merged.with_entry(point_to(merged.entry_of("tutor"), 9000, "tutor", "", ""))
    assert again.merge(merged) == again
    assert (again.revision_of("tutor"), again.for_model("tutor")) == ("", ModelSettings())
