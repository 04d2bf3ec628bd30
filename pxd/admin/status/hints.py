"""Says why this node sees no other one, and what to do about it.

A `Refusal` is a connection that was rejected, by the other side (`by_peer`) or by this node.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from pxd.api_types.status import ClusterStatus, ModelView, OutdatedMachine
from pxd.cluster.records import FormerMember
from pxd.p2p.address.local_network_privacy import (
    LOCAL_NETWORK_DENIED,
    LOCAL_NETWORK_REMEDY,
    is_local_network_denied,
)
from pxd.p2p.connect.refusals import Refusal
from pxd.p2p.discovery.mdns import DiscoveryStatus
from pxd.views.formats import format_list
from pxd.views.status_text import NO_CONNECTION

REJECTION_SHOWN_S = 180.0
"""How long a refusal stays in the status. Peers that refused are tried again within half of it."""
SETTLING_S = 20.0
"""For this long after the start, it is normal to have no connection."""
RECENT_S = 600.0
REFUSALS_SHOWN = 2
_MISMATCHES = ("older", "newer")


def with_other_protocols(
    status: ClusterStatus, refusals: Iterable[Refusal], names: Mapping[str, str], now: float
) -> ClusterStatus:
    """Add the machines whose version recently kept them from connecting. `names` are by id."""
    member_ids = {node.id for node in status.nodes}
    mismatches = {
        refusal.peer: refusal
        for refusal in refusals
        if refusal.reason in _MISMATCHES and now - refusal.at < REJECTION_SHOWN_S
        # A caller states its version before it proves the key. Only members are ever dialed.
        if refusal.by_peer or refusal.peer in member_ids
    }
    outdated = []
    for peer, refusal in mismatches.items():
        host = refusal.address.rpartition(":")[0]
        name = names.get(peer) or f"the machine at {host or refusal.address}"
        if refusal.reason == "older":
            problem = "runs an older pxd, and cannot connect"
            outdated.append(OutdatedMachine(name, problem, "run `pxd update` there"))
        else:
            problem = f"runs an older pxd than {name}, and cannot connect"
            outdated.append(
                OutdatedMachine(names[status.self_id], problem, "run `pxd update` here")
            )
    nodes = [
        replace(node, protocol=mismatches[node.id].reason) if node.id in mismatches else node
        for node in status.nodes
    ]
    mismatched_names = {node.name for node in nodes if node.protocol}

    def with_reason(model: ModelView) -> ModelView:
        """Do not call such a machine offline."""
        needed = format_list(name for name in model.absent if name in mismatched_names)
        if not needed:
            return model
        text = f"{needed} cannot connect until `pxd update` has run, and {model.name} needs it"
        return (
            replace(model, reason=text)
            if model.waits_for_machine
            else replace(model, degraded=text)
        )

    # They explain why this node is alone, which the hints only guess.
    hints = [] if outdated else status.hints
    return replace(
        status,
        nodes=nodes,
        models=list(map(with_reason, status.models)),
        pending=list(map(with_reason, status.pending)),
        outdated=outdated,
        hints=hints,
    )


def explain_rejection(refusals: Iterable[Refusal], now: float) -> str:
    """Say why members recently refused this node, and what to do; empty if none did.

    `now` is in seconds since the epoch.
    """
    recent = [
        refusal.message
        for refusal in refusals
        if refusal.by_peer
        and refusal.reason not in _MISMATCHES
        and now - refusal.at < REJECTION_SHOWN_S
    ]
    return recent[-1] if recent else ""


def get_connection_hints(
    discovered: DiscoveryStatus,
    refusals: Sequence[Refusal],
    *,
    connected: bool,
    expects_peers: bool,
    former_members: Iterable[FormerMember] = (),
    uptime: float,
    now: float,
) -> list[str]:
    """Say why this node sees no other one, the likeliest cause first; nothing while `connected`.

    `expects_peers` means that there is a ticket, or that there were members before. `uptime` is in
    seconds, `now` in seconds since the epoch.
    """
    if connected:
        return []
    # macOS may deny a program access to the local network, which explains all else.
    if expects_peers and is_local_network_denied():
        return [f"{NO_CONNECTION}; {LOCAL_NETWORK_DENIED}: {LOCAL_NETWORK_REMEDY}"]
    recent = [refusal for refusal in refusals if now - refusal.at <= RECENT_S]
    # The status already says that these are offline.
    offline_ids = {member.id for member in former_members if member.state != "unseen"}
    recent = [refusal for refusal in recent if refusal.message or refusal.peer not in offline_ids]
    sentences = [_format_refusal(refusal) for refusal in reversed(recent)]
    messages = list(dict.fromkeys(sentences))[:REFUSALS_SHOWN]
    other_cluster_nodes = discovered.foreign
    hosts = [_parse_host(node.addresses[0]) for node in other_cluster_nodes if node.addresses]
    if hosts:
        messages.append(
            f"a machine with another cluster key is on this network, at {hosts[-1]}: to join its "
            "cluster, `pxd invite` there and `pxd join CODE` here"
        )
    if mdns_error := discovered.mdns:
        messages.append(
            f"cannot look for other machines on the local network ({mdns_error}): join with "
            "`pxd join CODE --at HOST`"
        )
    if expects_peers and not offline_ids and uptime >= SETTLING_S:
        messages.append(f"{NO_CONNECTION}; `pxd doctor` can diagnose this")
    return messages


def _format_refusal(refusal: Refusal) -> str:
    return refusal.message or f"cannot connect to {refusal.address}: {refusal.reason}"


def _parse_host(multiaddr: str) -> str:
    """Return "10.0.0.2" for "/ip4/10.0.0.2/tcp/4001"."""
    return multiaddr.split("/")[2]
