"""Whatever a member says, nothing breaks, and all that is said in return is sound and bounded."""

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pxd.bounds import MAX_COUNT
from pxd.cluster.membership.messages import (
    MAX_MESSAGE,
    Ack,
    Claim,
    Digest,
    DigestEntry,
    GossipDelta,
    GossipMessage,
    Ping,
    PingNack,
    PingRequest,
    SignedRecord,
    Updates,
)
from tests.cluster.single import left, member, record
from tests.support.signers import signed

nodes = st.sampled_from(["me", "a", "b", "bad", "ghost", "\u00e9" * 128])
counts = st.sampled_from([0, 1, 2, 3, MAX_COUNT - 1, MAX_COUNT]) | st.integers(0, MAX_COUNT)
incarnations = st.integers(0, 4) | st.sampled_from([MAX_COUNT - 1, MAX_COUNT])
proofs = st.binary(max_size=128) | st.builds(lambda n, i: left(n, i).proof, nodes, incarnations)
forged = st.builds(
    SignedRecord, nodes, counts, counts, st.binary(max_size=40), st.binary(min_size=64, max_size=64)
)
genuine = st.builds(lambda n, i, v: signed(record(n, i, v)), nodes, incarnations, incarnations)
claims = st.builds(
    Claim, nodes, st.sampled_from(["suspect", "dead", "left"]), incarnations, nodes, proofs
)
entries = st.builds(
    DigestEntry,
    nodes,
    st.tuples(incarnations, incarnations),
    st.sampled_from(["alive", "suspect", "dead", "left"]),
    incarnations,
    proofs,
)
updates = st.builds(
    Updates,
    st.lists(forged | genuine, max_size=6).map(tuple),
    st.lists(claims, max_size=6).map(tuple),
)
messages = st.one_of(
    st.builds(Ping, seq=counts, updates=updates),
    st.builds(Ack, seq=st.integers(0, 9), updates=updates),
    st.builds(PingNack, seq=st.integers(0, 9), updates=updates),
    st.builds(PingRequest, seq=counts, target=nodes, updates=updates),
    st.builds(
        GossipDelta,
        updates=updates,
        wants=st.lists(nodes, max_size=6).map(tuple),
        is_reply=st.booleans(),
    ),
    st.builds(
        Digest,
        after=st.none() | nodes,
        until=st.none() | nodes,
        entries=st.lists(entries, max_size=6).map(tuple),
    ),
)
steps = st.lists(
    st.tuples(nodes, messages, st.sampled_from([0.0, 0.01, 0.3, 2.0, 70.0])), max_size=12
)
decoder = msgspec.msgpack.Decoder(GossipMessage)


@pytest.mark.slow
@settings(deadline=None)
@given(steps)
def test_arbitrary_gossip_never_crashes_and_replies_are_valid_and_bounded(
    said: list[tuple[str, GossipMessage, float]],
) -> None:
    membership = member(record("a"), record("b"))
    now = 0.0
    for peer, message, pause in said:
        now += pause
        membership.receive(now, peer, decoder.decode(msgspec.msgpack.encode(message)))
        for _ in range(200):
            if membership.next_wakeup > now:
                break
            membership.tick(now)
        assert membership.next_wakeup > now, "it comes to rest"
        membership.update(reserved_bytes=int(now * 1000))
        for _, answer in membership.take_outbox():
            data = msgspec.msgpack.encode(answer)
            assert len(data) <= MAX_MESSAGE
            decoder.decode(data)
        assert membership.members["me"].state == "alive"
        membership.take_events()
        assert len(membership.take_ignored()) <= 20
