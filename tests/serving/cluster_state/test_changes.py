"""A change is described by what differs, and takes its place among the events once."""

from msgspec.structs import replace

from pxd.admin.status.events import EventHistory, record_change
from pxd.api_types.events import Event
from pxd.cluster.api_keys import ApiKey, ApiKeyTable
from pxd.cluster.model_choice import ModelChoice
from pxd.cluster.model_settings import SettingsTable
from pxd.serving.cluster_state.changes import describe_key_changes, describe_model_changes
from pxd.views.events import select_recent_events


def test_key_changes_name_the_limits_that_differ() -> None:
    key = ApiKey(False, 1, b"a" * 32, "ci", "anna", tokens_per_day=9, no_load=True)
    versions = key, replace(key, tokens_per_day=0, role="metrics"), replace(key, revoked=True)
    tables = [ApiKeyTable(), *(ApiKeyTable((version,)) for version in versions)]
    assert [[*describe_key_changes(*tables[index : index + 2])] for index in range(3)] == [
        ["created the key ci with tokens-per-day 9, no-load on"],
        ["changed the key ci to role metrics, tokens-per-day unset"],
        ["revoked the key ci"],
    ]


def test_model_changes_leave_out_the_system_prompt() -> None:
    before = SettingsTable().with_changes(10, "m", {"top_k": 5}, {"old": "m"})
    values = {"system": "secret", "temperature": 0.0, "top_k": None}
    after = before.with_changes(11, "m", values, {"old": "", "new": "m"})
    assert [*describe_model_changes(before, after.with_choice(12, ModelChoice(("m",))))] == [
        "pinned m",
        "changed m to system (new text), temperature 0.0, top-k unset",
        "made new an alias of m",
        "removed the alias old",
    ]


def test_late_change_is_sorted_in_once_and_stays_out_of_the_status() -> None:
    stop, start = Event(at=1, kind="stopped"), Event(at=3, kind="started")
    change = Event(at=2, kind="changed", reason="pinned m")
    history = record_change(record_change(EventHistory((stop, start)), change), change)
    assert history.events == (stop, change, start)
    assert select_recent_events(history.events, notable=40, routine=10) == (stop, start)
