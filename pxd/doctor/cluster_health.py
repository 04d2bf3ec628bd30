"""Checks the daemon: its cluster, its leader, the nodes that it knows, and the served models."""

from pxd.doctor import findings
from pxd.doctor.facts import Facts, Peer
from pxd.doctor.findings import Finding
from pxd.units import layer_range
from pxd.views import formats
from pxd.views.status_text import model_sentence, model_sentence_with_reason, node_state
from pxd.views.status_types import ModelView

SETTLING_S = 30.0


def daemon(facts: Facts) -> list[Finding]:
    status = facts.status
    text = f"the node has been up for {formats.seconds(status.uptime)} at {status.http}"
    found = [findings.ok("node", f"{text}, pxd {status.version}")]
    if facts.own.problem:
        remedy = "`pxd logs` has details; `pxd status` shows the plan"
        found.append(findings.warning("node", facts.own.problem, remedy))
    remedy = "if it happens again, test the memory and the disk of that machine"
    faults = (f"{node.name}: {each}" for node in status.nodes for each in node.faults)
    found += [findings.warning("faults", text, remedy) for text in faults]
    return [*found, _leader(facts), *_nodes(facts)]


def _leader(facts: Facts) -> Finding:
    leader = facts.status.leader
    if leader is not None:
        return findings.ok("leader", f"{facts.name(leader)} leads the cluster")
    if facts.status.uptime < SETTLING_S:
        return findings.note("leader", "no leader yet; this node has only just started")
    remedy = "see below whether this node can reach the others; if all is well, run `pxd restart`"
    return findings.problem("leader", "there is no leader, so no plan can be made", remedy)


def _nodes(facts: Facts) -> list[Finding]:
    found = []
    if suspect := [peer for peer in facts.peers if peer.state == "suspect"]:
        text = f"no response from {_since(suspect)}"
        remedy = "is that machine overloaded, asleep, or off the network? run `pxd doctor` there"
        found.append(findings.warning("nodes", text, remedy))
    if apart := [peer.name for peer in facts.peers if peer.state == "alive" and peer.host is None]:
        text = f"no connection with {formats.listed(apart)}, although online"
        remedy = "run `pxd doctor` there, too: at least one must be able to connect to the other"
        found.append(findings.warning("nodes", text, remedy))
    # The status has them for longer than the table of members does.
    if dead := [node for node in facts.status.nodes if node.state == "dead"]:
        text = formats.listed(f"{node.name} has been {node_state(node)}" for node in dead)
        found.append(findings.warning("nodes", text, "check that machine, or `pxd forget NAME`"))
    alive = sum(peer.state == "alive" for peer in facts.peers) + 1
    return found or [findings.ok("nodes", f"{formats.plural(alive, 'node')} in the cluster")]


def _since(peers: list[Peer]) -> str:
    return formats.listed(f"{peer.name} for {formats.seconds(peer.since)}" for peer in peers)


def models(facts: Facts) -> list[Finding]:
    """Check the served models and this node's own stages."""
    if not facts.status.models:
        return [findings.note("model", "no model is loaded")]
    found = [_model(view) for view in facts.status.models]
    for stage in facts.own.stages:
        if stage.state in ("failed", "relinking", "restarting"):
            layers = layer_range(stage.start, stage.end)
            text = f"layers {layers} of {stage.model} here: {stage.state}"
            text += f" ({stage.reason})" if stage.reason else ""
            remedy = "the node's log on this machine has the engine's last output"
            make = findings.problem if stage.state == "failed" else findings.warning
            found.append(make("model", text, remedy))
    return found


def _model(view: ModelView) -> Finding:
    text = model_sentence_with_reason(view)
    more_memory = "add a machine, or choose a smaller model with `pxd pin --only M`"
    match view.state:
        case "serving" if view.warning:
            remedy = "compare its files with those of the original model"
            return findings.warning("model", f"{view.name} is loaded, but {view.warning}", remedy)
        case "serving" if view.is_blocked:
            text = f"{view.name} is loaded as before, since the change does not fit: {view.reason}"
            return findings.warning("model", text, more_memory)
        case "serving":
            return findings.ok("model", model_sentence(view))
        case "loading" | "stopping" | "waiting" | "interrupted":
            return findings.note("model", text, "wait a moment")
        case "no_memory":
            return findings.warning("model", text, more_memory)
        case "failed":
            remedy = "the reason says what is wrong; choose another with `pxd pin --only M`"
            return findings.problem("model", text, remedy)
