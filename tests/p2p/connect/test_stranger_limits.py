"""Whom failed admissions make a nuisance, for how long, and whom they must not shut out."""

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import MockClock

from pxd.p2p.address.multiaddrs import Address
from pxd.p2p.connect import host as host_module
from pxd.p2p.connect import stranger_limits as penalties_module
from pxd.p2p.connect.host import DialFailed
from pxd.p2p.connect.key_proof import KeyProof
from pxd.p2p.connect.stranger_limits import (
    BURST,
    FAILURES_PER_SECOND,
    TRUST_DURATION_S,
    TRUSTED_BURST,
    HandshakeLimiter,
    PendingConnections,
)
from pxd.p2p.libp2p_network import Libp2pNetwork
from tests.p2p.nodes import ECHO, Nodes, Text, eventually

HOST, OTHER = "192.0.2.7", "192.0.2.8"


def fail(penalties: HandshakeLimiter, host: str, times: float, now: float = 0.0) -> None:
    for _ in range(int(times)):
        penalties.record_failure(host, now)


def test_handshake_limiter_blocks_host_after_failure_burst_until_refill() -> None:
    penalties = HandshakeLimiter()
    fail(penalties, HOST, BURST - 1)
    assert penalties.allows(HOST, 0)
    penalties.record_failure(HOST, 0)
    assert not penalties.allows(HOST, 0)
    assert penalties.allows(OTHER, 0)
    assert not penalties.allows(HOST, 0.9 / FAILURES_PER_SECOND)
    assert penalties.allows(HOST, 1.1 / FAILURES_PER_SECOND)
    fail(penalties, HOST, 1000, 10.0)
    # However often it failed, it owes no more than one token's time.
    assert penalties.allows(HOST, 10.0 + 1.1 / FAILURES_PER_SECOND)


def test_handshake_limiter_allows_larger_burst_after_a_success() -> None:
    penalties = HandshakeLimiter()
    fail(penalties, HOST, BURST)
    penalties.record_success(HOST, 0)
    fail(penalties, HOST, TRUSTED_BURST - 1)
    assert penalties.allows(HOST, 0)
    penalties.record_failure(HOST, 0)
    assert not penalties.allows(HOST, 0)
    # A member behind the same router is let in again within a moment.
    assert penalties.allows(HOST, 0.1)
    # Being let in again does not fill the bucket, so a member cannot pay for a flood.
    fail(penalties, HOST, TRUSTED_BURST)
    penalties.record_success(HOST, 0)
    assert not penalties.allows(HOST, 0)
    fail(penalties, HOST, BURST, TRUST_DURATION_S + 1)
    assert not penalties.allows(HOST, TRUST_DURATION_S + 1)


def test_handshake_limiter_groups_ipv6_by_64_prefix_except_link_local() -> None:
    penalties = HandshakeLimiter()
    fail(penalties, "2001:db8:1:2::1", BURST)
    assert not penalties.allows("2001:db8:1:2:ffff::9", 0)
    assert penalties.allows("2001:db8:1:3::1", 0)
    fail(penalties, "fe80::1%eth0", BURST)
    assert not penalties.allows("fe80::1%eth0", 0)
    assert penalties.allows("fe80::2%eth0", 0)
    fail(penalties, "::ffff:192.0.2.7", BURST)
    assert not penalties.allows(HOST, 0)


def test_handshake_limiter_is_bounded_and_flood_evicts_no_trusted_host() -> None:
    penalties = HandshakeLimiter(capacity=100)
    penalties.record_success(HOST, 0)
    fail(penalties, HOST, BURST)
    for number in range(1000):
        penalties.record_failure(f"198.51.{number // 250}.{number % 250}", 0)
        assert len(penalties._strangers) <= 100
    fail(penalties, HOST, TRUSTED_BURST - BURST - 1)
    assert penalties.allows(HOST, 0)
    penalties.record_failure(HOST, 0)
    assert not penalties.allows(HOST, 0)
    members = HandshakeLimiter(capacity=3)
    for number in range(9):
        members.record_success(f"198.51.100.{number}", 0)
    assert len(members._trusted) == 3


@given(st.lists(st.tuples(st.sampled_from("fao"), st.floats(0, 100)), max_size=200))
def test_handshake_limiter_never_blocks_longer_than_one_refill_interval(
    steps: list[tuple[str, float]],
) -> None:
    penalties, now = HandshakeLimiter(), 0.0
    for step, pause in steps:
        now += pause
        if step == "f":
            penalties.record_failure(HOST, now)
        elif step == "a":
            penalties.record_success(HOST, now)
        assert penalties.allows(HOST, now) or penalties.allows(
            HOST, now + 1.01 / FAILURES_PER_SECOND
        )


def knock(victim: Libp2pNetwork) -> Address:
    port = int(victim.addresses()[0].split("/")[4])
    return Address("127.0.0.1", port, victim.peer_id)


async def test_rate_limited_host_is_dropped_before_noise_but_can_be_dialed(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(penalties_module, "BURST", 3.0)
    monkeypatch.setattr(penalties_module, "FAILURES_PER_SECOND", 0.0)
    monkeypatch.setattr(penalties_module, "TRUSTED_BURST", 6.0)
    monkeypatch.setattr(penalties_module, "TRUSTED_FAILURES_PER_SECOND", 0.0)
    handshakes = 0
    inbound = host_module.Libp2pIdentity.secure_inbound

    async def count(self: host_module.Libp2pIdentity, stream: trio.SocketStream) -> object:
        nonlocal handshakes
        handshakes += 1
        return await inbound(self, stream)

    a = await nodes.start()
    stranger = await nodes.start(key=b"x" * 32)
    monkeypatch.setattr(host_module.Libp2pIdentity, "secure_inbound", count)
    reasons = []
    for _ in range(6):
        with pytest.raises(DialFailed) as failure:
            await stranger._host.dial(knock(a))
        reasons.append(failure.value.reason)
    assert reasons == ["wrong-key"] * 3 + ["not-pxd"] * 3
    assert handshakes == 3
    assert {refusal.reason for refusal in a.refusals()} == {"wrong-key", "too-many-failures"}
    # What a dials itself is not affected, so a member gets in all the same; and then vouches.
    member = await nodes.start()
    a.learn(member.peer_id, member.addresses())
    assert await a.call(member.peer_id, ECHO, Text("hi"), timeout=10) == Text("hi")


async def test_member_connecting_raises_failure_limit_of_its_address(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(penalties_module, "BURST", 3.0)
    monkeypatch.setattr(penalties_module, "FAILURES_PER_SECOND", 0.0)
    a = await nodes.start()
    stranger = await nodes.start(key=b"x" * 32)
    for _ in range(2):
        with pytest.raises(DialFailed):
            await stranger._host.dial(knock(a))
    member = await nodes.start(a)
    for _ in range(5):
        with pytest.raises(DialFailed) as failure:
            await stranger._host.dial(knock(a))
        assert failure.value.reason == "wrong-key"
    assert await member.call(a.peer_id, ECHO, Text("hi"), timeout=10) == Text("hi")


async def test_set_banned_disconnects_peer_and_blocks_dials_until_unbanned(nodes: Nodes) -> None:
    a = await nodes.start()
    b = await nodes.start(a)
    assert isinstance(a._host._proof, KeyProof)
    await a.set_banned(frozenset({b.peer_id}))
    assert not a.peers()
    await eventually(lambda: not b.peers())
    b_to_a = [refusal.reason for refusal in b.refusals()]
    for source, target in ((a, b), (b, a)):
        with pytest.raises(DialFailed) as failure:
            await source._host.dial(knock(target))
        assert failure.value.reason == "banned", b_to_a
    failure_at_a = await a._dialer.dial(b.peer_id)
    assert failure_at_a is not None
    assert failure_at_a.reason == "banned"
    await a.set_banned(frozenset())
    await b._host.dial(knock(a))
    await eventually(lambda: a.peers() == {b.peer_id})  # The dialer may finish first.


async def test_pending_connections_evict_oldest_of_the_busiest_address(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    pending = PendingConnections(per_address=3, total=5)
    ended: list[str] = []

    async def connect(address: str, name: str) -> None:
        with pending.hold_slot(address, within=10):
            await trio.sleep_forever()
        ended.append(name)

    for name in ("a1", "a2", "a3", "a4", "b1", "b2", "c1"):
        nursery.start_soon(connect, name[0], name)
        await trio.testing.wait_all_tasks_blocked()
    assert ended == ["a1", "a2"]
    assert len(pending) == 5
    await trio.sleep(11)
    assert len(pending) == 0
