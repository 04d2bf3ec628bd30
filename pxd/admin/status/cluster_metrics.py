"""Exports the cluster's status to Prometheus.

Every node exports the states of all members and models, because a dead node cannot report its own
death. Memory, links and disk are exported only by the node that has them.

Whoever may read `/metrics` may also read the status, and all labels come from the status. Series
exist only for what it lists now, so a forgotten machine or an unloaded model leaves none behind.
"""

from collections.abc import Iterator, Mapping
from typing import get_args

from prometheus_client import Metric

from pxd.api_types.status import ClusterStatus, NodeState
from pxd.cluster.model_status import ModelState
from pxd.serving.metrics import make_counter, make_gauge, render
from pxd.units import GIB
from pxd.views.stored import machine_names


def render_cluster_metrics(
    status: ClusterStatus, sent_bytes: Mapping[str, int], kv_offload_bytes: int
) -> bytes:
    """Return metrics in Prometheus's text format.

    `sent_bytes` is what this node has sent on data channels, by peer id, and `kv_offload_bytes` is
    the size of the KV cache on its disk.
    """
    kv_offload = make_gauge(
        "pxd_kv_offload_bytes", "KV cache on this machine's disk.", [], {(): kv_offload_bytes}
    )
    return render(
        [
            *_collect_members(status),
            *_collect_models(status),
            *_collect_memory(status),
            *_collect_links(status, sent_bytes),
            kv_offload,
        ]
    )


def _collect_members(status: ClusterStatus) -> Iterator[Metric]:
    names = machine_names(status)
    yield make_gauge(
        "pxd_member_state",
        "1 for the state in which this machine sees a member, and 0 for the other states.",
        ["node", "state"],
        {
            (names[node.id], state): node.state == state
            for node in status.nodes
            for state in get_args(NodeState)
        },
    )
    yield make_gauge(
        "pxd_member_drained",
        "1 if `pxd drain` has excluded a member from plans, and 0 otherwise.",
        ["node"],
        {(names[node.id],): node.drained for node in status.nodes},
    )
    yield make_gauge(
        "pxd_leader",
        "1 for the member that this machine takes for the leader, and 0 for the others.",
        ["node"],
        {(name,): node_id == status.leader for node_id, name in names.items()},
    )
    yield make_gauge(
        "pxd_leader_term", "The leader's term, which grows with each leader.", [], {(): status.term}
    )


def _collect_models(status: ClusterStatus) -> Iterator[Metric]:
    models = [*status.models, *status.pending]
    # A paused model is not down: the next request moves it off the machine that sleeps.
    states = {model.name: "paused" if model.is_paused else model.state for model in models}
    yield make_gauge(
        "pxd_model_state",
        "1 for the state of a model that is loaded or wanted, and 0 for the other states.",
        ["model_name", "state"],
        {
            (name, state): state == current
            for name, current in states.items()
            for state in (*get_args(ModelState), "paused")
        },
    )
    yield make_gauge(
        "pxd_model_degraded",
        "1 if the status calls a model degraded: it serves with less than it did.",
        ["model_name"],
        {(model.name,): model.is_degraded for model in models},
    )
    yield make_gauge(
        "pxd_model_pinned",
        "1 if a model is pinned, and 0 if it is loaded on demand.",
        ["model_name"],
        {(model.name,): model.name in map(status.model_of, status.pinned) for model in models},
    )


def _collect_memory(status: ClusterStatus) -> Iterator[Metric]:
    own = [device for node in status.nodes if node.id == status.self_id for device in node.devices]
    yield make_gauge(
        "pxd_memory_offered_bytes",
        "Memory that a device of this machine offers to models.",
        ["device"],
        {(device.label,): round(device.memory_gib * GIB) for device in own},
    )
    yield make_gauge(
        "pxd_memory_used_bytes",
        "Offered memory that the plan reserves for pxd, weights, KV cache and buffers.",
        ["device"],
        {(device.label,): round(device.memory_used_gib * GIB) for device in own},
    )


def _collect_links(status: ClusterStatus, sent_bytes: Mapping[str, int]) -> Iterator[Metric]:
    names = machine_names(status)
    peers = {names[node.id]: node for node in status.nodes if node.id != status.self_id}
    yield make_gauge(
        "pxd_link_rtt_seconds",
        "Smoothed round trip time from this machine to a peer.",
        ["peer"],
        {(name,): peer.rtt_ms / 1000 for name, peer in peers.items() if peer.rtt_ms is not None},
    )
    yield make_gauge(
        "pxd_link_bandwidth_bytes_per_second",
        "Measured bandwidth from this machine to a peer.",
        ["peer"],
        {(name,): peer.link_gbs * 1e9 for name, peer in peers.items() if peer.link_gbs is not None},
    )
    yield make_counter(
        "pxd_link_sent_bytes",
        "Hidden states, tokens, model files and bandwidth probes sent to a peer.",
        ["peer"],
        {(name,): sent_bytes.get(peer.id, 0) for name, peer in peers.items()},
    )
