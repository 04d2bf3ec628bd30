"""Two nodes with one identity: the one that was started later learns that it is the copy."""

import pytest
import trio

from pxd.p2p.libp2p_network import Libp2pNetwork
from tests.p2p.nodes import ECHO, Nodes, Text, connected, eventually

SEED = 7


async def _learns(network: Libp2pNetwork) -> None:
    with trio.fail_after(15):
        await network.copied.wait()


async def test_member_notifies_clone_and_stays_connected_to_original(nodes: Nodes) -> None:
    member = await nodes.start()
    original = await nodes.start(member, seed=SEED)
    copy = await nodes.run(nodes.make(member, seed=SEED))
    await _learns(copy)
    assert member.peers() == {original.peer_id}
    assert await original.call(member.peer_id, ECHO, Text("hi"), timeout=5) == Text("hi")
    assert await member.call(original.peer_id, ECHO, Text("hi"), timeout=5) == Text("hi")
    assert not original.copied.is_set()


async def test_clone_is_notified_even_if_original_connects_later(nodes: Nodes) -> None:
    member = await nodes.start()
    original = nodes.make(member, seed=SEED)
    copy = await nodes.start(member, seed=SEED)
    assert not copy.copied.is_set()
    await nodes.run(original)
    await _learns(copy)
    await connected(member, original)
    assert await original.call(member.peer_id, ECHO, Text("hi"), timeout=5) == Text("hi")
    assert not original.copied.is_set()


async def test_clone_is_detected_when_dialing_original_through_relay(nodes: Nodes) -> None:
    relay = await nodes.start()
    original = await nodes.start(relay, seed=SEED)
    relay.use_relays(frozenset())
    original.use_relays(frozenset({relay.peer_id}))
    [*_, circuit] = original.circuit_addresses()
    copy = await nodes.run(nodes.make(circuit, seed=SEED))
    await _learns(copy)
    assert not original.copied.is_set()


async def test_clone_is_detected_when_dialing_original_without_third_member(nodes: Nodes) -> None:
    original = await nodes.start(seed=SEED)
    copy = await nodes.run(nodes.make(*original.addresses(), seed=SEED))
    await _learns(copy)
    assert not original.copied.is_set()


async def test_restarted_node_dialing_own_address_is_not_flagged_as_clone(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "pxd.p2p")
    member = await nodes.start()
    first = await nodes.start(member, seed=SEED)
    [address] = first.addresses()
    await nodes.stop(first)
    port = int(address.split("/")[4])
    again = await nodes.start(member, address, seed=SEED, port=port)
    await eventually(lambda: "checked who has this identity" in caplog.text)
    assert not again.copied.is_set()
    assert member.peers() == {again.peer_id}
