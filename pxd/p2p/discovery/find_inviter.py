"""Finds the member that made an invitation code, and gets the cluster's ticket from it.

The ticket has the cluster's key and addresses. Anybody on the network can claim to have made the
code, so all machines that mDNS finds are asked in parallel, and the first valid reply counts. Each
exchange lets the other side test one guess of the code, so `CodeAttempts` allows only a few.
"""

from collections.abc import Container

import trio

from pxd.p2p.address.local_network_privacy import (
    LOCAL_NETWORK_DENIED,
    LOCAL_NETWORK_REMEDY,
    is_local_network_denied,
)
from pxd.p2p.address.multiaddrs import Address, strip_zone
from pxd.p2p.address.own_addresses import local_addresses
from pxd.p2p.address.path_ranking import rank_addresses
from pxd.p2p.connect.invitation import CodeAttempts, InvitationRefused, Reason, redeem
from pxd.p2p.discovery.mdns import Announcement, NoMulticast, browse_lan
from pxd.p2p.transport.noise import TcpStream
from pxd.p2p.transport.yamux import StreamClosed

SEARCH_TIMEOUT_S = 10.0
AFTER_REFUSAL_S = 3.0
"""How long to go on searching once a machine has refused the code."""
CONNECT_TIMEOUT_S = 3.0
REPLY_TIMEOUT_S = 5.0

_NEW_CODE_ADVICE = "`pxd invite` there creates a new one"
_NETWORK_ADVICE = (
    "A guest Wi-Fi or a firewall may keep the two apart: use the same ordinary network, and run "
    "`pxd doctor` on the inviting machine"
)
_REFUSAL_MESSAGES: dict[Reason, str] = {
    "wrong": "{hosts} does not accept the code. Check it: three wrong attempts invalidate it",
    "used": f"another machine has used the code of {{hosts}}; {_NEW_CODE_ADVICE}",
    "void": (
        f"{{hosts}} received three wrong codes, so its code is no longer valid; {_NEW_CODE_ADVICE}"
    ),
    "expired": f"the code of {{hosts}} has expired; {_NEW_CODE_ADVICE}",
}
"""The message for each refusal, the most useful first."""


class NoTicket(Exception):
    """Nobody gave this machine the ticket; the message says why and what to do."""


class _Search:
    """Tries the code on several machines. The first ticket that arrives cancels `scope`."""

    def __init__(self, code: str, scope: trio.CancelScope) -> None:
        self.ticket: str | None = None
        self.refusals: dict[str, Reason] = {}
        """Why the code was refused, by host."""
        self.connect_errors: dict[str, tuple[str, str]] = {}
        """By peer id, the first host to which connecting failed, and why."""
        self._code = code
        self._scope = scope
        self._attempts = CodeAttempts()

    async def try_machine(self, addresses: tuple[Address, ...]) -> None:
        """Show the code to the machine with these addresses.

        An address may lead elsewhere, even to this machine: some VPNs give everybody the same one.
        """
        for address in addresses:
            try:
                with trio.fail_after(CONNECT_TIMEOUT_S):
                    stream = TcpStream(await trio.open_tcp_stream(address.host, address.port))
                await self._redeem_at(stream, address.host)
            except trio.TooSlowError:
                self.connect_errors.setdefault(address.peer, (address.host, "it does not answer"))
            except (OSError, ValueError) as error:
                self.connect_errors.setdefault(address.peer, (address.host, str(error)))
            else:
                if self.ticket or self.refusals[address.host] != "unknown":
                    return

    async def _redeem_at(self, stream: TcpStream, host: str) -> None:
        """Raises `trio.TooSlowError` if the machine does not reply."""
        try:
            with trio.fail_after(REPLY_TIMEOUT_S):
                self.ticket = await redeem(self._code, stream, self._attempts)
            self._scope.cancel()
        except InvitationRefused as error:
            self.refusals[host] = error.reason
            # "unknown" means that the machine did not make this code. Any other refusal probably
            # comes from the inviter, so there is little point in searching on.
            if error.reason != "unknown":
                soon = trio.current_time() + AFTER_REFUSAL_S
                self._scope.deadline = min(self._scope.deadline, soon)
        except StreamClosed:
            self.refusals[host] = "unknown"
        finally:
            stream.reset()

    def explain_failure(self, multicast_error: str | None, own_hosts: Container[str]) -> str:
        """Return the most specific reason for having no ticket.

        That a node at one of `own_hosts` does not know the code says nothing about the code.
        """
        for reason, text in _REFUSAL_MESSAGES.items():
            hosts = [host for host, refusal in self.refusals.items() if refusal == reason]
            if hosts:
                return text.format(hosts=" and ".join(hosts))
        asked = [host for host in self.refusals if strip_zone(host) not in own_hosts]
        # macOS may be blocking this process from the local network.
        if not asked and is_local_network_denied():
            return f"{LOCAL_NETWORK_DENIED}: {LOCAL_NETWORK_REMEDY}"
        errors = [
            f"cannot connect to {host}: {why}"
            for host, why in self.connect_errors.values()
            if strip_zone(host) not in own_hosts
        ]
        advice = "give its address with --at HOST"
        if asked:
            # A machine answers at each of its addresses, and people know those of IPv4.
            shown = [host for host in asked if ":" not in host] or asked
            lines = (
                f"pxd at {', '.join(shown)} does not know this code.",
                *errors,
                "Check the code. Each works only once; `pxd invite` shows a new one.",
                f"If the inviting machine is another one, {advice}",
            )
            return "\n  ".join(lines)
        if errors:
            return f"{'; '.join(errors)}. {_NETWORK_ADVICE}"
        why = f" ({multicast_error})" if multicast_error else ""
        return (
            f"found no other machine with pxd on this network{why}. {_NETWORK_ADVICE}. If that is "
            f"elsewhere, or only multicast is blocked, {advice}"
        )


async def find_ticket(code: str, at: tuple[str, int] | None = None) -> tuple[str, list[str]]:
    """Redeem `code` at the host and port `at`, or else anywhere on the local network.

    Returns the ticket, and the hosts that falsely claimed to have made the code. Raises `NoTicket`.
    """
    multicast_error = None
    with trio.move_on_after(SEARCH_TIMEOUT_S) as searching:
        search = _Search(code, searching)
        if at:
            await search.try_machine((Address(*at, peer=""),))
        else:
            try:
                async with trio.open_nursery() as nursery:
                    await _try_lan_machines(search, nursery)
            except* NoMulticast as group:
                multicast_error = str(group.exceptions[0])
    if not search.ticket:
        own_hosts = () if at else [local.host for local in local_addresses()]
        raise NoTicket(search.explain_failure(multicast_error, own_hosts))
    return search.ticket, [host for host, why in search.refusals.items() if why == "wrong"]


async def _try_lan_machines(search: _Search, nursery: trio.Nursery) -> None:
    own_addresses = local_addresses()
    tried_peers = set[str]()

    def on_found(announcement: Announcement) -> None:
        if announcement.addresses and announcement.peer not in tried_peers:
            tried_peers.add(announcement.peer)
            nursery.start_soon(
                search.try_machine, rank_addresses(announcement.addresses, own_addresses)
            )

    await browse_lan(on_found)
