"""Codes that let a machine in, on the port where members connect: once, and for nobody else."""

import logging
from collections import Counter

import pytest
import trio

from pxd.identity import Keyring
from pxd.p2p.connect import invitation
from pxd.p2p.connect.invitation import MAX_WRONG_GUESSES, CodeAttempts, InvitationRefused, redeem
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.p2p.transport.noise import TcpStream
from pxd.p2p.transport.yamux import StreamClosed
from tests.p2p.nodes import Nodes

TICKET = "pxd1-the-ticket"


def port_of(network: Libp2pNetwork) -> int:
    return network.ports()[0]


async def show(code: str, port: int) -> str:
    """The ticket, or why there is none."""
    stream = TcpStream(await trio.open_tcp_stream("127.0.0.1", port))
    try:
        with trio.fail_after(20):
            return await redeem(code, stream, CodeAttempts())
    except InvitationRefused as error:
        return error.reason
    finally:
        stream.reset()


def wrong(code: str) -> str:
    """Another code for the same room."""
    return code[:-1] + str((int(code[-1]) + 1) % 10)


def elsewhere(code: str) -> str:
    """The same code for another room."""
    return str((int(code[0]) + 1) % 10) + code[1:]


async def test_code_is_redeemable_once_and_members_can_still_connect(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    a = await nodes.start()
    assert await show("123456789", port_of(a)) == "unknown"
    code = a.invite(lambda: TICKET).code
    assert await show(code, port_of(a)) == TICKET
    assert a.invited().used_by == "127.0.0.1"
    assert await show(code, port_of(a)) == "used"
    assert "127.0.0.1 sent a valid invitation code" in caplog.text
    await nodes.start(a)


async def test_invitation_becomes_void_after_max_wrong_guesses(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    a = await nodes.start()
    code = a.invite(lambda: TICKET).code
    assert await show(elsewhere(code), port_of(a)) == "unknown", "it costs no try"
    for _ in range(MAX_WRONG_GUESSES):
        assert a.invited().state == "open"
        assert await show(wrong(code), port_of(a)) == "wrong"
    assert a.invited().state == "void"
    assert await show(code, port_of(a)) == "void"
    assert "the code is now invalid" in caplog.text


async def test_a_code_expires(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(invitation, "CODE_LIFETIME_S", 0.0)
    a = await nodes.start()
    assert await show(a.invite(lambda: TICKET).code, port_of(a)) == "expired"
    assert "came for a code that is expired" in caplog.text


async def test_key_rotation_ends_an_open_invitation(nodes: Nodes) -> None:
    a = await nodes.start()
    ring = Keyring.first(b"1" * 32)
    a.set_keys(ring)
    code = a.invite(lambda: TICKET).code
    a.set_keys(ring)  # as at any change of a ban or an API key
    assert a.invited().state == "open"
    a.set_keys(ring.rotated(b"2" * 32, 0.0))
    assert await show(code, port_of(a)) == "expired"
    assert await show(a.invite(lambda: TICKET).code, port_of(a)) == TICKET


async def test_only_one_of_concurrent_redeems_gets_the_ticket(nodes: Nodes) -> None:
    a = await nodes.start()
    code, heard = a.invite(lambda: TICKET).code, Counter[str]()

    async def one() -> None:
        heard[await show(code, port_of(a))] += 1

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(one)
    assert heard == {TICKET: 1, "used": 4}


async def test_concurrent_wrong_codes_cannot_exceed_max_wrong_guesses(nodes: Nodes) -> None:
    a = await nodes.start()
    code, heard = a.invite(lambda: TICKET).code, Counter[str]()

    async def one() -> None:
        heard[await show(wrong(code), port_of(a))] += 1

    async with trio.open_nursery() as nursery:
        for _ in range(MAX_WRONG_GUESSES + 3):
            nursery.start_soon(one)
    assert heard == {"wrong": MAX_WRONG_GUESSES, "void": 3}


async def test_eavesdropper_sees_no_code_or_ticket_and_cannot_replay(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    a = await nodes.start()
    code = a.invite(lambda: TICKET).code
    said: dict[str, bytearray] = {"joiner": bytearray(), "member": bytearray()}

    async def listen(client: trio.SocketStream) -> None:
        """Pass everything on, and keep it."""
        member = await trio.open_tcp_stream("127.0.0.1", port_of(a))

        async def pass_on(who: str, source: trio.SocketStream, sink: trio.SocketStream) -> None:
            async for data in source:
                said[who] += data
                await sink.send_all(data)
            await sink.aclose()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(pass_on, "joiner", client, member)
            nursery.start_soon(pass_on, "member", member, client)

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.serve_listeners, listen, listeners)
        assert await show(code, listeners[0].socket.getsockname()[1]) == TICKET
        nursery.cancel_scope.cancel()
    everything = bytes(said["joiner"] + said["member"])
    assert TICKET.encode() not in everything
    assert code.encode() not in everything
    assert len(said["member"]) > len(TICKET)

    # The same words to a new invitation with the same code are worth a wrong guess.
    a.invite(lambda: TICKET)
    a._host.invitation.code, a._host.invitation.protocol = code, invitation.join_protocol_name(code)
    stream = TcpStream(await trio.open_tcp_stream("127.0.0.1", port_of(a)))
    await stream.write(bytes(said["joiner"]))
    with trio.fail_after(20):
        heard = await stream.read(len(said["member"]) - len(TICKET) - 18)
    assert heard.endswith(b"w")
    assert a.invited().wrong == ("127.0.0.1",)


@pytest.mark.parametrize("share", [b"A" + bytes(32), b"B" + b"\1" * 32, b"\xff" * 33])
async def test_invalid_key_share_closes_stream_and_leaves_code_valid(
    nodes: Nodes, share: bytes
) -> None:
    a = await nodes.start()
    code = a.invite(lambda: TICKET).code
    stream = TcpStream(await trio.open_tcp_stream("127.0.0.1", port_of(a)))
    line = invitation.join_protocol_name(code).encode() + b"\n"
    await stream.write(b"\x13/multistream/1.0.0\n" + bytes([len(line)]) + line)
    await stream.write(share + bytes(32))
    with trio.fail_after(20), pytest.raises(StreamClosed):
        await stream.read(1 << 10)
    assert await show(code, port_of(a)) == TICKET
