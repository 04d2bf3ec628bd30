"""A member that holds the key and still sends nonsense costs itself a stream, and nobody else."""

import contextlib
from collections.abc import Callable

import msgspec
import pytest
import trio

from pxd import framing, wire
from pxd.bounds import MAX_COUNT
from pxd.cluster.membership.messages import Claim, GossipDelta, SignedRecord, Updates
from pxd.cluster.membership.signing import sign_goodbye, sign_record
from pxd.cluster.plans import Epoch
from pxd.cluster.records import NodeRecord
from pxd.p2p import rpc_calls
from pxd.p2p.data_channel import channels
from pxd.p2p.gossip import GOSSIP, Gossip
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.signatures import NodeSigner
from pxd.p2p.transport.yamux import StreamClosed, YamuxStream
from tests.p2p.data_channel.frames import Collector, step
from tests.p2p.nodes import ECHO, Nodes, Text, eventually


async def raw_stream(source: Libp2pNetwork, target: Libp2pNetwork, protocol: str) -> YamuxStream:
    session = source._sessions.get(target.peer_id)
    assert session is not None
    return await session.connection.open_stream(protocol)


async def expect_end(stream: YamuxStream) -> bytes:
    """What the other side still sends before it ends the stream."""
    heard = bytearray()
    with trio.fail_after(10), contextlib.suppress(StreamClosed):
        while data := await stream.read_some(1 << 16):
            heard += data
    return bytes(heard)


@pytest.mark.parametrize(
    "data",
    [
        b"\xff\xff\xff\xff",
        rpc_calls.pack("not a message"),
        rpc_calls.pack(["test.echo", 1.0]),
        rpc_calls.pack(rpc_calls.RpcRequest("test.echo", -1.0, b"")),
        rpc_calls.pack(rpc_calls.RpcResponse(b"")),
        b"\0\0\0\x04\xc1\xc1\xc1\xc1",
    ],
    ids=["4 GiB", "a string", "half a request", "negative timeout", "an answer", "not msgpack"],
)
async def test_malformed_rpc_request_closes_only_that_stream(nodes: Nodes, data: bytes) -> None:
    a = await nodes.start()
    b = await nodes.start(a)
    stream = await raw_stream(b, a, rpc_calls.PROTOCOL)
    await stream.write(data)
    assert await expect_end(stream) == b""
    assert await b.call(a.peer_id, ECHO, Text("fine"), timeout=5) == Text("fine")


@pytest.mark.parametrize(
    "data",
    [
        b"\0\0\0\0\0\0\0\0",
        b"\xff\xff\xff\xff\0\0\0\0",
        b"\0\0\0\x01\xff\xff\xff\xff",
        b"\0\0\0\x04\0\0\0\0\xc1\xc1\xc1\xc1",
        framing.encode(step(1, 100), 7) + b"1234567",
        framing.encode(wire.Cancel(attempt_id="x"), 1) + b"1",
    ],
    ids=["no header", "huge header", "huge body", "not msgpack", "wrong size", "unwanted body"],
)
async def test_malformed_frame_closes_only_that_stream(nodes: Nodes, data: bytes) -> None:
    a = await nodes.start()
    b = await nodes.start(a)
    at_a = Collector(a)
    stream = await raw_stream(b, a, channels.PROTOCOL)
    await stream.write(data)
    assert await expect_end(stream) == b""
    await b.send(a.peer_id, step(2, 1), b"ok")
    assert await at_a.wait_for(1) == [(b.peer_id, step(2, 1), b"ok")]


class Trio:
    """`a` and `b` gossip; the member `bad` says what it likes. Seeds are 1, 2 and 3."""

    def __init__(self, gossip: dict[str, Gossip], bad: Libp2pNetwork, a: str, b: str) -> None:
        self.bad, self.a, self.b = bad, a, b
        self.at_a, self.at_b = gossip[a], gossip[b]

    async def say(self, *records: SignedRecord, claims: tuple[Claim, ...] = ()) -> None:
        message = GossipDelta(updates=Updates(records, claims))
        await self.bad.call(self.a, GOSSIP, message, timeout=5)


def signer(seed: int) -> NodeSigner:
    return NodeSigner(bytes([seed]) * 32)


@pytest.fixture
async def three(nodes: Nodes, nursery: trio.Nursery) -> Trio:
    a = await nodes.start()
    b = await nodes.start(a)
    gossips: dict[str, Gossip] = {}
    for seed, network in ((1, a), (2, b)):
        record = NodeRecord(
            id=network.peer_id, name=f"n{seed}", incarnation=1, addresses=network.addresses()
        )
        gossip = gossips[network.peer_id] = Gossip(
            network,
            record,
            signer=signer(seed),
            seed=seed,
            term=0,
            expects_peers=seed > 1,
            persist=forget,
        )
        await nursery.start(gossip.run)
    bad = await nodes.start(a, b)
    together = Trio(gossips, bad, a.peer_id, b.peer_id)
    await eventually(lambda: together.b in together.at_a.members)
    await eventually(lambda: together.a in together.at_b.members)
    return together


async def forget(incarnation: int, term: int) -> None:
    pass


Forgery = Callable[[NodeRecord, str], SignedRecord]
FORGERIES: dict[str, Forgery] = {
    "own signature": lambda record, bad: sign_record(
        msgspec.structs.replace(record, incarnation=9, reserved_bytes=666), signer(3)
    ),
    "own name outside": lambda record, bad: msgspec.structs.replace(
        sign_record(msgspec.structs.replace(record, incarnation=9, reserved_bytes=666), signer(3)),
        node=bad,
    ),
    "content replaced": lambda record, bad: msgspec.structs.replace(
        sign_record(record, signer(2)),
        version=record.version + 9,
        content=msgspec.msgpack.encode(
            msgspec.structs.replace(record, version=record.version + 9, reserved_bytes=666)
        ),
    ),
    "no peer id": lambda record, bad: sign_record(
        msgspec.structs.replace(record, id="b", reserved_bytes=666), signer(3)
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("forgery", FORGERIES.values(), ids=FORGERIES)
async def test_forged_record_of_another_member_is_ignored(three: Trio, forgery: Forgery) -> None:
    forged = forgery(three.at_b.record, three.bad.peer_id)
    before = set(three.at_a.members)
    await three.say(forged)
    assert set(three.at_a.members) == before
    assert three.at_a.members[three.b].record.reserved_bytes == 0
    assert three.at_a.members[three.b].record.incarnation < 9
    await three.say(
        sign_record(NodeRecord(id=three.bad.peer_id, name="bad", reserved_bytes=7), signer(3))
    )
    assert three.at_a.members[three.bad.peer_id].record.reserved_bytes == 7, (
        "its own is its own affair"
    )


@pytest.mark.slow
async def test_replayed_old_record_does_not_overwrite_newer_one(three: Trio) -> None:
    old = sign_record(three.at_b.record, signer(2))
    three.at_b.update(reserved_bytes=5)
    await eventually(lambda: three.at_a.members[three.b].record.reserved_bytes == 5)
    await three.say(old)
    assert three.at_a.members[three.b].record.reserved_bytes == 5


async def test_forged_claim_that_another_member_left_is_ignored(three: Trio) -> None:
    incarnation = three.at_b.record.incarnation
    for proof in (b"", b"x" * 64, sign_goodbye(three.b, incarnation, signer(3))):
        await three.say(claims=(Claim(three.b, "left", incarnation, three.b, proof),))
    assert three.at_a.members[three.b].state == "alive"
    await three.at_b.leave(5)
    assert three.at_a.members[three.b].state == "left"


@pytest.mark.slow
async def test_gossiped_max_count_term_is_not_adopted(three: Trio) -> None:
    """With a step for each change of its own record, it would do nothing else for hours."""
    await eventually(lambda: three.at_a.leader is not None)
    record = NodeRecord(
        id=three.bad.peer_id,
        name="bad",
        seniority=MAX_COUNT,
        term=MAX_COUNT,
        leader_term=MAX_COUNT,
        plan=Epoch(MAX_COUNT, three.bad.peer_id, MAX_COUNT),
    )
    with trio.fail_after(10):
        await three.say(sign_record(record, signer(3)))
        await eventually(lambda: three.bad.peer_id in three.at_b.members)
    assert three.at_a.term < 100
    assert three.at_b.term < 100


async def test_claims_with_max_count_incarnation_do_not_bump_own_incarnation(three: Trio) -> None:
    claims = tuple(
        Claim(three.a, state, MAX_COUNT, three.bad.peer_id) for state in ("suspect", "dead", "left")
    )
    await three.say(claims=claims)
    assert three.at_a.record.incarnation == 1
