"""The list of live members, which is kept up with every change."""

from hypothesis import given
from hypothesis import strategies as st

from tests.cluster.single import record, table_of
from tests.support.signers import signed

NAMES = st.sampled_from("abcdefg")
STEPS = st.sampled_from(["learn", "suspect", "die", "leave", "expel", "expire"])


@given(st.lists(st.tuples(STEPS, NAMES), max_size=40))
def test_live_peers_lists_each_live_member_once_after_any_change(
    steps: list[tuple[str, str]],
) -> None:
    table = table_of(record("me"))
    for now, (step, node) in enumerate(steps, start=1):
        member = table.members.get(node)
        if step == "learn":
            known = record(node, now)
            table.merge_record(now, known, signed(known))
        elif step == "expire":
            table.drop_expired(now + 50.0)
        elif member is not None and member.is_live:
            if step == "expel":
                table.expel(now, node)
            elif step != "suspect":
                table.mark_gone(now, node, "dead" if step == "die" else "left", member.incarnation)
            elif member.state == "alive":
                table.mark_suspect(now, node)
        live = {node for node, member in table.members.items() if member.is_live}
        assert sorted(table.live_peers) == sorted(live - {"me"})
        assert table.signed_records.keys() == table.members.keys()
