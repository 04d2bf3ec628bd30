"""A new machine finds the member that made its code, also among machines that only claim so."""

from collections.abc import Callable

import pytest
import trio

from pxd.p2p.address.multiaddrs import Address
from pxd.p2p.connect.invitation import MAX_WRONG_GUESSES, Invitation, join_protocol_name
from pxd.p2p.discovery import find_inviter
from pxd.p2p.discovery.find_inviter import NoTicket, find_ticket
from pxd.p2p.discovery.mdns import Announcement, NoMulticast
from pxd.p2p.libp2p_network import Libp2pNetwork
from tests.p2p.nodes import Nodes

TICKET = "pxd1-the-ticket"


def nearby(monkeypatch: pytest.MonkeyPatch, *networks: Libp2pNetwork) -> None:
    """Multicast tells of these, in this order."""

    async def browse_lan(found: Callable[[Announcement], None]) -> None:
        for network in networks:
            address = Address("127.0.0.1", network.ports()[0], network.peer_id)
            # They announce themselves more than once.
            found(Announcement("stranger", network.peer_id, (address,)))
            found(Announcement("stranger", network.peer_id, (address,)))
        await trio.sleep_forever()

    monkeypatch.setattr(find_inviter, "browse_lan", browse_lan)


def pretend(network: Libp2pNetwork, code: str) -> Invitation:
    """Have it claim that it made the code, of which it knows the room."""
    network.invite(lambda: "a ticket to somewhere else")
    guess = network._host.invitation
    guess.code, guess.protocol = code[:2] + "0" * 7, join_protocol_name(code)
    return guess


async def test_find_ticket_reaches_inviter_and_tries_impostor_at_most_once(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    false, idle, member = await nodes.start(), await nodes.start(), await nodes.start()
    code = member.invite(lambda: TICKET).code
    guess = pretend(false, code)
    nearby(monkeypatch, false, idle, member)
    ticket, _ = await find_ticket(code)
    assert ticket == TICKET
    assert len(guess.status().wrong) <= 1


async def test_the_next_address_is_tried_if_one_leads_to_another_node(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    own_node = await nodes.start()
    member = await nodes.start()
    code = member.invite(lambda: TICKET).code

    async def browse_lan(found: Callable[[Announcement], None]) -> None:
        ports = (own_node.ports()[0], member.ports()[0])
        addresses = tuple(Address("127.0.0.1", port, member.peer_id) for port in ports)
        found(Announcement("stranger", member.peer_id, addresses))

    monkeypatch.setattr(find_inviter, "browse_lan", browse_lan)
    assert await find_ticket(code) == (TICKET, [])


@pytest.mark.slow
async def test_find_ticket_stops_after_max_wrong_guesses_across_impostors(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(find_inviter, "AFTER_REFUSAL_S", 1.0)
    crowd = [await nodes.start() for _ in range(MAX_WRONG_GUESSES + 3)]
    attempts = [pretend(each, "123456789") for each in crowd]
    nearby(monkeypatch, *crowd)
    with pytest.raises(NoTicket, match="does not accept the code"):
        await find_ticket("123456789")
    assert sum(len(guess.status().wrong) for guess in attempts) == MAX_WRONG_GUESSES


@pytest.mark.slow
async def test_find_ticket_error_explains_each_cause_of_failure(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(find_inviter, "SEARCH_TIMEOUT_S", 1.0)
    a = await nodes.start()
    here = "127.0.0.1", a.ports()[0]
    with pytest.raises(NoTicket, match=r"pxd at 127.0.0.1 does not know this code"):
        await find_ticket("123456789", here)
    code = a.invite(lambda: TICKET).code
    assert await find_ticket(code, here) == (TICKET, [])
    with pytest.raises(NoTicket, match="another machine has used the code of"):
        await find_ticket(code, here)
    nearby(monkeypatch, await nodes.start())  # Only this machine's own node.
    with pytest.raises(NoTicket, match=r"found no other machine .* guest Wi-Fi"):
        await find_ticket(code)
    await nodes.stop(a)
    with pytest.raises(NoTicket, match=r"cannot connect to .* firewall"):
        await find_ticket(code, here)

    async def fail(found: Callable[[Announcement], None]) -> None:
        raise NoMulticast("no interface")

    monkeypatch.setattr(find_inviter, "browse_lan", fail)
    with pytest.raises(NoTicket, match=r"on this network \(no interface\)"):
        await find_ticket(code)
