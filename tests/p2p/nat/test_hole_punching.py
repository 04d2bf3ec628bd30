"""Hole punching where nothing is to be punched: what is told, and what is not put up with."""

import socket

import msgspec
import pytest
import trio

from pxd.p2p.nat import hole_punching
from pxd.p2p.nat.hole_punching import OBSERVED, PUNCH, Punch
from pxd.p2p.network import CallFailed
from tests.p2p.nat.star import Star, link
from tests.p2p.nodes import ECHO, Text, eventually


@pytest.mark.slow
async def test_repeated_or_unexpected_punch_request_is_rejected_as_not_due(
    star: Star, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hole_punching, "ROUND_TIMEOUT_S", 0.3)
    a, b = await star.joined()
    punch = Punch(("127.0.0.1", "nonsense", "224.0.0.1", "::ffff:127.0.0.1"), 1)
    # The other end begins by itself.
    await eventually(lambda: bool(a._hole_puncher._answering))
    await eventually(lambda: not a._hole_puncher._answering)

    async def refused(one: object, other: object) -> None:
        with pytest.raises(CallFailed, check=lambda error: error.code == "not-due"):
            await one.call(other.peer_id, PUNCH, punch, timeout=5)  # type: ignore[attr-defined]

    await b.call(a.peer_id, PUNCH, punch, timeout=5)
    await refused(b, a)
    # The end that was called does not dial, nor does anybody on a direct connection.
    await refused(a, b)
    await refused(star.middle, a)
    await eventually(lambda: not a._hole_puncher._answering)
    assert (await a.call(b.peer_id, ECHO, Text("still"), timeout=5)).text == "still"
    assert a.relayed() == {b.peer_id}


@pytest.mark.slow
async def test_observed_rpc_returns_caller_ip_or_empty_when_relayed(star: Star) -> None:
    a, b = await star.joined()
    with trio.fail_after(5):
        assert await a.call(star.middle.peer_id, OBSERVED, None, timeout=5) == "127.0.0.1"
        assert await a.call(b.peer_id, OBSERVED, None, timeout=5) == ""
    assert await a._hole_puncher._discover_public_hosts(link(a, b)) == ()


@pytest.mark.parametrize("host", ["192.0.2.1%..", "192.0.2.1%victim.example"])
def test_punch_rejects_host_with_zone_suffix_that_would_trigger_dns(host: str) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"hosts": [host], "port": 1}, Punch)


async def test_a_socket_that_cannot_be_made_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """As where this machine has no IPv6: it must not end the network."""
    tries = []

    def fail(family: int) -> None:
        tries.append(family)
        raise OSError("address family not supported")

    monkeypatch.setattr(hole_punching, "_new_reusable_socket", fail)
    monkeypatch.setattr(hole_punching, "CONNECT_RETRY_S", 0)
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(hole_punching._connect_from, 1, "2001:db8::1", 1)
            await eventually(lambda: len(tries) > 1)
            scope.cancel()
    assert set(tries) == {socket.AF_INET6}
