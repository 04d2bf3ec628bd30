"""The list of live members, which is kept up with every change."""

from hypothesis import given
from hypothesis import strategies as st

from tests.cluster.single import record, table_of
from tests.signers import signed

NAMES = st.sampled_from("abcdefg")
STEPS = st.sampled_from(["learn", "suspect", "die", "leave", "expel", "expire"])


@given(st.lists(st.tuples(STEPS, NAMES), max_size=40))
def test_the_live_are_listed_once_each(steps: list[tuple[str, str]]) -> None:
    table = table_of(record("me"))
    for now, (step, node) in enumerate(steps, start=1):
        member = table.members.get(node)
        if step == "learn":
            known = record(node, now)
            table.learn(now, known, signed(known))
        elif step == "expire":
            table.expire(now + 50.0)
        elif member is not None and member.live:
            if step == "expel":
                table.expel(now, node)
            elif step != "suspect":
                table.bury(now, node, "dead" if step == "die" else "left", member.incarnation)
            elif member.state == "alive":
                table.suspect(now, node)
        live = {node for node, member in table.members.items() if member.live}
        assert sorted(table.live_others) == sorted(live - {"me"})
        assert table.signed.keys() == table.members.keys()
