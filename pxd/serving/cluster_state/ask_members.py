"""Asks all machines of the cluster for their part of a report, and names those that are missing."""

from collections.abc import Awaitable, Callable

import trio

from pxd.api_types.usage import MissingNode
from pxd.p2p.network import CallFailed, NetworkError
from pxd.serving.cluster_state.view import Cluster
from pxd.views.formats import disambiguate_names


def name_machines(cluster: Cluster) -> dict[str, str]:
    """Return a unique name for each machine, by peer id. Forgotten and kicked ones are left out."""
    names = {former.id: former.name for former in cluster.absent} | cluster.node_names()
    dismissed = cluster.dismissed - {cluster.me}
    return disambiguate_names({node: names[node] for node in names if node not in dismissed})


async def ask_members[AnswerT](
    cluster: Cluster, ask: Callable[[str], Awaitable[AnswerT]]
) -> tuple[dict[str, AnswerT], list[MissingNode]]:
    """Call `ask(peer id)` at once for all members that are online, including this node.

    `ask` needs a deadline, and may raise `NetworkError`. Returns the answers by peer id, and the
    machines that gave none.
    """
    names = name_machines(cluster)
    answers: dict[str, AnswerT] = {}
    reasons = dict.fromkeys(names, "is offline")

    async def ask_one(node: str) -> None:
        try:
            answers[node] = await ask(node)
        except CallFailed as error:
            reasons[node] = f"has failed to answer ({error})"
        except NetworkError:
            reasons[node] = "is not responding"

    async with trio.open_nursery() as nursery:
        for record in cluster.live_records():
            nursery.start_soon(ask_one, record.id)
    missing = (
        MissingNode(id=node, name=name, reason=reasons[node])
        for node, name in names.items()
        if node not in answers
    )
    return answers, sorted(missing, key=lambda node: node.name)
