"""Lists of API keys that members merge: nothing revoked returns, and nobody fills them up."""

from itertools import permutations

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from pxd.cluster.api_keys import MAX_API_KEYS, ApiKey, ApiKeyTable, hash_secret
from pxd.cluster.replicated import next_stamp


def key(number: int, **more: object) -> ApiKey:
    fields = {"revoked": False, "created": number, "hash": hash_secret(str(number))}
    return ApiKey(**fields | {"name": f"key {number}", "by": "a"} | more)  # type: ignore[arg-type]


def revoked(found: ApiKey) -> ApiKey:
    return msgspec.structs.replace(found, revoked=True)


def test_revocation_wins_in_any_merge_order() -> None:
    for updates in permutations([key(1), revoked(key(1)), key(2), key(3, expires=50)]):
        table = ApiKeyTable()
        for each in updates:
            table = table.merge([each])
        assert [each.name for each in table.valid_keys(49.9)] == ["key 2", "key 3"]
        assert table.find("1", 0) is None
        assert table.find("2", 50) == key(2)
        assert table.find("3", 50) is None
        assert table == ApiKeyTable().merge(reversed(updates))


def test_latest_limits_win_in_any_merge_order_and_undo_no_revocation() -> None:
    versions = [key(1, parallel=9), key(1, parallel=2, changed=5), key(1, parallel=1, changed=7)]
    for updates in permutations([*versions, revoked(versions[0])]):
        table = ApiKeyTable()
        for each in updates:
            table = table.merge([each])
        assert table.entries == (revoked(versions[2]),)
    assert ApiKeyTable().merge(versions, max_stamp=6).entries == (versions[1],)


VALUES = {
    "expires": [0, 50],
    "models": [(), ("a",)],
    "parallel": [0, 4],
    "tokens_per_day": [0, 500],
    "no_load": [False, True],
}
changes = st.fixed_dictionaries({}, optional={k: st.sampled_from(v) for k, v in VALUES.items()})
members = st.integers(0, 2)


@given(st.lists(st.tuples(members, changes | members), max_size=12), st.sampled_from([0, 5]))
def test_each_limit_ends_at_its_latest_change_however_members_meet(history, changed) -> None:
    first = key(1, parallel=9, changed=changed)  # An older pxd has only that one stamp.
    copies = [first] * 3
    expected = {}
    for stamp, (member, event) in enumerate(history, start=10):
        if isinstance(event, dict):
            copies[member] = copies[member].with_limits(stamp, event)
            expected |= event
        else:
            copies[member] = copies[member].merge(copies[event])
    [merged] = {a.merge(b).merge(c) for a, b, c in permutations(copies)}
    assert merged == msgspec.structs.replace(
        first, **expected, changed=merged.changed, stamps=merged.stamps
    )
    assert msgspec.json.decode(msgspec.json.encode(merged), type=ApiKey) == merged


def test_revoked_key_evicted_from_a_full_table_is_not_merged_back() -> None:
    full = ApiKeyTable([revoked(key(1)), *(key(n) for n in range(2, MAX_API_KEYS + 1))])
    assert full.key_evicted_next(0) is None
    newer = full.merge([key(MAX_API_KEYS + 1)])
    assert len(newer.entries) == MAX_API_KEYS
    was_away = ApiKeyTable([key(1)])
    assert newer.merge(was_away.entries) == was_away.merge(newer.entries) == newer
    assert newer.key_evicted_next(0) == key(2)


def test_merge_ignores_keys_above_max_stamp() -> None:
    table = ApiKeyTable().merge([key(5000), key(5001)], max_stamp=5000)
    assert table.entries == (key(5000),)
    assert next_stamp(1.0, table.entries) == 5001
    assert next_stamp(6.0, table.entries) == 6000
