"""Checks the daemon: its cluster, its leader, the nodes that it knows, and the served models."""

from pxd.api_types.status import ModelView
from pxd.doctor import findings
from pxd.doctor.facts import Facts, Peer
from pxd.doctor.findings import Finding
from pxd.units import format_layer_range
from pxd.views import formats
from pxd.views.status_text import (
    MISSING_LINK_REMEDY,
    StatusText,
    describe_model_state,
    explain_model_state,
    format_node_state,
)

SETTLING_S = 30.0
"""For this long after its start, it is normal for a node to have no leader."""


def check_daemon(facts: Facts) -> list[Finding]:
    """Check this node, the faults that nodes have reported, the leader and the members."""
    status = facts.status
    text = f"pxd has been up for {formats.format_duration(status.uptime)} at {status.http}"
    results = [findings.ok("node", f"{text}, version {status.version}")]
    if facts.own_record.problem:
        remedy = "`pxd logs` has details; `pxd status` shows the plan"
        results.append(findings.warning("node", facts.own_record.problem, remedy))
    remedy = "if it happens again, test the memory and the disk of that machine"
    faults = (f"{node.name}: {fault}" for node in status.nodes for fault in node.faults)
    results += [findings.warning("faults", text, remedy) for text in faults]
    return [*results, _check_leader(facts), *_check_nodes(facts)]


def _check_leader(facts: Facts) -> Finding:
    leader = facts.status.leader
    if leader is not None:
        return findings.ok("leader", f"{facts.name(leader)} leads the cluster")
    if facts.status.uptime < SETTLING_S:
        return findings.note("leader", "no leader yet; pxd has only just started")
    remedy = (
        "see below whether this machine can reach the others; if all is well, run `pxd restart`"
    )
    return findings.problem("leader", "there is no leader, so no plan can be made", remedy)


def _check_nodes(facts: Facts) -> list[Finding]:
    results = []
    if suspect := [peer for peer in facts.peers if peer.state == "suspect"]:
        text = f"no response from {_format_silences(suspect)}"
        remedy = "is that machine overloaded, asleep, or off the network? run `pxd doctor` there"
        results.append(findings.warning("nodes", text, remedy))
    alive = [peer for peer in facts.peers if peer.state == "alive"]
    if disconnected := [peer.name for peer in alive if peer.host is None]:
        text = f"no connection with {formats.format_list(disconnected)}, although online"
        remedy = "run `pxd doctor` there, too: at least one must be able to connect to the other"
        results.append(findings.warning("nodes", text, remedy))
    for text in StatusText(facts.status).describe_missing_links():
        results.append(findings.problem("nodes", text, MISSING_LINK_REMEDY))
    # The status remembers dead nodes for longer than the member list does.
    if dead := [node for node in facts.status.nodes if node.is_offline]:
        text = formats.format_list(
            f"{node.name} has been {format_node_state(node)}" for node in dead
        )
        results.append(
            findings.warning(
                "nodes",
                text,
                "wake it, or run `pxd start` there; `pxd forget NAME` if it will not return",
            )
        )
    num_alive = len(alive) + 1  # Including this node.
    return results or [
        findings.ok("nodes", f"{formats.pluralize(num_alive, 'machine')} in the cluster")
    ]


def _format_silences(peers: list[Peer]) -> str:
    return formats.format_list(
        f"{peer.name} for {formats.format_duration(peer.seconds_in_state)}" for peer in peers
    )


def check_models(facts: Facts) -> list[Finding]:
    """Check the served models and this node's own stages."""
    if not facts.status.models:
        return [findings.note("model", "no model is loaded")]
    results = [_check_model(view, StatusText(facts.status)) for view in facts.status.models]
    if switch := facts.status.failed_switch:
        results.insert(0, findings.warning("model", switch.reason))
    for stage in facts.own_record.stages:
        if stage.state in ("failed", "restarting"):
            layers = format_layer_range(stage.start, stage.end)
            text = f"layers {layers} of {stage.model} here: {stage.state}"
            if stage.reason:
                text += f" ({stage.reason})"
            remedy = "`pxd logs` has the engine's last output"
            make_finding = findings.problem if stage.state == "failed" else findings.warning
            results.append(make_finding("model", text, remedy))
    return results


def _check_model(view: ModelView, words: StatusText) -> Finding:
    name = formats.sanitize(view.name)
    if awaited := words.list_awaited(view):
        machines, remedy = words.describe_wait(awaited)
        if view.is_paused:
            text = f"waiting for {machines}; {name} moves only if a request comes"
            return findings.warning("model", text, remedy)
        if view.waits_for_machine:
            return findings.problem(
                "model", f"waiting for {machines}; {name} cannot answer", remedy
            )
        return findings.warning("model", f"running without {machines}; {name} is degraded", remedy)
    text = explain_model_state(view)
    if view.needs_excluded_device:  # The text ends with the next step.
        return (findings.warning if view.state == "serving" else findings.problem)("model", text)
    if view.decode_mismatch:
        return findings.warning("model", view.decode_mismatch)
    more_memory = "add a machine, or choose a smaller model with `pxd pin --only M`"
    if view.absent or words.describe_missing_links():
        more_memory = "mend the connection between the machines first"
    match view.state:
        case "serving" if view.warning:
            remedy = "compare its files with those of the original model"
            return findings.warning("model", f"{view.name} is loaded, but {view.warning}", remedy)
        case "serving" if view.is_blocked:
            text = f"{view.name} is loaded as before, since the change does not fit: {view.reason}"
            return findings.warning("model", text, more_memory)
        case "serving":
            return findings.ok("model", describe_model_state(view))
        case "loading" | "stopping" | "waiting" | "interrupted":
            return findings.note("model", text, "wait a moment")
        case "no_memory":
            return findings.warning("model", text, more_memory)
        case "failed":
            remedy = "the reason says what is wrong; choose another with `pxd pin --only M`"
            return findings.problem("model", text, remedy)
