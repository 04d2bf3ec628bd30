"""Puts the cluster's status into words, for the CLI and the page alike. No I/O and no clock.

A model is *loaded*, *loading* or *on disk*. A machine is *online*, *offline* (it died) or *stopped*
(it said goodbye). `tests/views/test_status_text.py` holds the headline against random histories.
"""

from collections.abc import Iterator, Sequence
from typing import Literal

import msgspec

from pxd.cluster.model_status import ModelState
from pxd.cluster.plans import SPARE_PREFIX
from pxd.cluster.records import StageReport
from pxd.units import layer_range
from pxd.views.drain import node_argument
from pxd.views.fallbacks import left_out
from pxd.views.formats import clean, listed, plural, seconds, unique_names
from pxd.views.status_types import ClusterStatus, ModelView, NodeView

Health = Literal["ok", "busy", "error"]
"""`busy`: something is changing or needs attention. `error`: a model cannot answer."""

MAX_CLAUSES = 3
NODE_STATES = {"alive": "online", "suspect": "no response", "dead": "offline", "left": "stopped"}
_LACKING = {
    "memory": "the other machines cannot hold the model",
    "files": "the other machines lack some of the model's files",
}
_USES = {"embedding": "embeddings", "rerank": "reranking"}
MODEL_STATES: dict[ModelState, str] = {
    "serving": "loaded",
    "loading": "loading",
    "waiting": "waiting",
    "stopping": "unloading",
    "interrupted": "interrupted",
    "no_memory": "does not fit",
    "failed": "failed",
}
_PREDICATES: dict[ModelState, tuple[str, str]] = {
    "serving": ("is loaded", "are loaded"),
    "loading": ("is loading", "are loading"),
    "waiting": ("is waiting to load", "are waiting to load"),
    "stopping": ("is being unloaded", "are being unloaded"),
    "interrupted": ("is interrupted", "are interrupted"),
    "no_memory": ("does not fit", "do not fit"),
    "failed": ("cannot be loaded", "cannot be loaded"),
}


class Headline(msgspec.Struct, frozen=True):
    health: Health
    text: str


class StatusText:
    """What to say about one status. All that it returns is safe for a terminal."""

    def __init__(self, status: ClusterStatus) -> None:
        self._status = status
        self._names = unique_names({node.id: node.name for node in status.nodes})
        self._by_id = {node.id: node for node in status.nodes}

    def name(self, peer: str | None) -> str:
        """A node's name, with the end of its id if others have the same name."""
        return "none yet" if peer is None else clean(self._names.get(peer, f"~{peer[-5:]}"))

    def place(self, peer: str, device: int) -> str:
        """A node's name, with the device's label if it has several."""
        node = self._by_id.get(peer)
        return f"{self.name(peer)} {clean(node.label(device)) if node else ''}".strip()

    def headline(self) -> Headline:
        """The worst that is true, in up to `MAX_CLAUSES` clauses. It says "Healthy" only if there
        is nothing else to say."""
        errors = [*self._models("failed", "no_memory", "interrupted")]
        others = [*self._machine_clauses(), *self._models("loading", "waiting", "stopping")]
        if self._status.epoch is None:
            others.append("the cluster is forming")
        if not errors and not others and (count := len(self._warnings())):
            others.append(f"there {'is' if count == 1 else 'are'} {plural(count, 'warning')}")
        loaded = [*self._models("serving")]
        if not errors and not others:
            return Headline("ok", f"Healthy: {loaded[0] if loaded else 'no model is loaded'}")
        clauses = [*errors, *others, *loaded][:MAX_CLAUSES]
        return Headline("error" if errors else "busy", "; ".join(clauses))

    def _models(self, *states: ModelState) -> Iterator[str]:
        models = (*self._status.models, *self._status.pending)
        for wanted in states:
            names = [short_name(each.name) for each in models if each.state == wanted]
            yield from _clause(names, *_PREDICATES[wanted])

    def _machine_clauses(self) -> Iterator[str]:
        status = self._status
        live = [node for node in status.nodes if node.live]
        dead = [self.name(node.id) for node in status.nodes if node.state == "dead"]
        yield from _clause(dead, "is offline", "are offline")
        silent = [self.name(node.id) for node in live if node.state == "suspect"]
        yield from _clause(silent, "is not responding", "are not responding")
        if lost := sum(node.lost_answers.count for node in live if node.lost_answers):
            yield f"{_answers(lost)} lost recently"
        draining = [node for node in live if node.drained and node.stages]
        stuck = [self.name(node.id) for node in draining if node.drain_blocked_by]
        yield from _clause(stuck, "cannot finish draining", "cannot finish draining")
        going = [self.name(node.id) for node in draining if not node.drain_blocked_by]
        yield from _clause(going, "is being drained", "are being drained")
        leaving = [self.name(node.id) for node in live if node.leaving]
        yield from _clause(leaving, "is stopping", "are stopping")
        versions = {"", *(node.version for node in live if node.id == status.self_id)}
        other = [self.name(node.id) for node in live if node.version not in versions]
        yield from _clause(other, "runs a different pxd version", "run a different pxd version")

    def count(self) -> str:
        nodes = self._status.nodes
        online, total = sum(node.state == "alive" for node in nodes), plural(len(nodes), "machine")
        return f"{online} of {total} online" if online < len(nodes) else f"{total} online"

    def roles(self, node: NodeView) -> list[str]:
        roles = {
            "this node": node.id == self._status.self_id,
            "leader": node.id == self._status.leader,
            "endpoint": node.endpoint,
            "drained": node.drained,
            "leaving": node.leaving,
        }
        return [role for role, has in roles.items() if has]

    def limits(self, node: NodeView) -> list[str]:
        """What its options keep a node to."""
        start, end = node.fixed_layers or (0, 0)
        fixed = layer_range(start, end) if end else f"{start + 1}–last"
        limits = {
            "API endpoint only": node.endpoint,
            f"{fixed} of pinned models": node.fixed_layers,
            f"{plural(node.max_requests or 0, 'request')} at once": node.max_requests,
        }
        return [text for text, has in limits.items() if has]

    def spares(self, model: ModelView) -> str:
        """Which machines keep layers loaded that no pipeline uses; empty if none does."""
        held = [
            f"{self.place(each.node, each.device)} {layer_range(each.start, each.end)}"
            for each in model.spares
        ]
        return f"spare: {listed(held, 8)}" if held else ""

    def resilience(self, model: ModelView) -> list[str]:
        """Lines on the machines that stand by for a model, and on those that it could not lose."""
        lines = []
        for standby in model.standby:
            state = "on disk" if standby.on_disk else "not on disk yet"
            layers = layer_range(standby.start, standby.end)
            lines.append(f"standby: {self.name(standby.node)}, {layers} {state}")
        if len(self._status.nodes) == 1 or model.state != "serving":
            return lines
        for lacking, reason in _LACKING.items():
            names = [self.name(node.node) for node in model.cannot_lose if node.lacking == lacking]
            if names:
                lines.append(f"cannot lose {' or '.join(sorted(names))}: {reason}")
        return lines

    def problems(self) -> list[tuple[str, str]]:
        """List (node, what is wrong with it), the more serious first."""
        status = self._status
        own = self.name(status.self_id)
        hints = (*status.hints, *status.better_files)
        found = self._node_warnings() + [(own, clean(hint)) for hint in hints]
        if status.waits_for:
            found.append((own, f"is stopping and waiting for {clean(status.waits_for)}"))
        for node in status.nodes:
            if node.path == "relayed" and node.state == "alive":
                way = f"is only reachable through {self.name(node.through)}, which is slower"
                found.append((self.name(node.id), way))
            for stage in node.stages:
                remarks = _remarks(stage, f"pxd resume{node_argument(node.name, node.id, status)}")
                found += [(self.place(node.id, stage.device), each) for each in remarks]
        return found

    def _warnings(self) -> list[object]:
        """What rules out "Healthy". A slower way of doing the same, or a past restart, does not."""
        models = self._status.models
        return [*self._node_warnings(), *(m for m in models if m.warning or m.is_blocked)]

    def _node_warnings(self) -> list[tuple[str, str]]:
        found = []
        for node in self._status.nodes:
            found += [(self.name(node.id), text) for text in self._machine_warnings(node)]
            for stage in node.stages:
                found += [(self.place(node.id, stage.device), each) for each in _faults(stage)]
        return found

    def _machine_warnings(self, node: NodeView) -> Iterator[str]:
        who = node_argument(node.name, node.id, self._status)
        if node.state == "dead":
            forget = f"`pxd forget{who}` if it will not return"
            yield f"has been {node_state(node)}; {forget}"
        if not node.live:
            return
        if node.state == "suspect":
            yield f"has not responded for {seconds(node.since)}"
        elif not node.connected:
            yield "is online, but this node has no connection to it"
        if lost := node.lost_answers:
            yield f"lost {plural(lost.count, 'request')} recently: {clean(lost.reason)}"
        if node.drain_blocked_by:
            names = listed(map(short_name, node.drain_blocked_by))
            yield (
                f"cannot finish draining: the other machines cannot take over {names}. `pxd "
                f"drain --force{who}` frees it anyway, `pxd resume{who}` cancels the drain"
            )
        if node.problem:
            yield clean(node.problem)


def condition(model: ModelView) -> str:
    """A model's state in a word or three."""
    return MODEL_STATES[model.state]


def model_sentence(model: ModelView) -> str:
    """Such as "demo is loaded"."""
    return f"{short_name(model.name)} {_PREDICATES[model.state][0]}"


def model_sentence_with_reason(model: ModelView) -> str:
    return model_sentence(model) + (f": {clean(model.reason)}" if model.reason else "")


def node_state(node: NodeView) -> str:
    """Such as "online", or "offline for 3 h"."""
    word, span = NODE_STATES[node.state], seconds(max(node.since, 1.0))
    if node.state == "alive":
        return word
    if node.state == "left":
        return f"{word} {span} ago"
    return f"{word} for {span}{' or more' if node.unseen else ''}"


def stage_state(state: str, report: StageReport | None, *, brief: bool = True) -> str:
    """A stage's state. While it loads, also its progress and, unless `brief`, its current step."""
    if report and state == "loading":
        what = f" ({clean(report.reason)})" if report.reason and not brief else ""
        return f"loading {report.progress:.0%}{what}"
    spare = "spare, " if report and report.pipeline.startswith(SPARE_PREFIX) else ""
    return spare + NODE_STATES.get(state, clean(state))


def format_context(model: ModelView) -> str:
    if model.encoder:
        return f"{model.context:,} tokens of context, for {_USES[model.encoder]}"
    bits = f", KV in {model.options.kv_bits} bits" if model.options.kv_bits != 16 else ""
    sees = ", vision" if "vision" in model.capabilities else ""
    return f"{model.context:,} tokens of context{bits}{sees}"


def short_name(model: str) -> str:
    """What a sentence calls a model: its name without who published it, or its folder."""
    return clean(model.rpartition("/")[2])


def _clause(subjects: Sequence[str], one: str, several: str) -> list[str]:
    """The subjects with their predicate; nothing if there are none."""
    return [f"{listed(subjects)} {one if len(subjects) == 1 else several}"] if subjects else []


def _answers(count: int) -> str:
    return "a request was" if count == 1 else f"{count} requests were"


def _where(stage: StageReport) -> str:
    return f"{clean(stage.model)} {layer_range(stage.start, stage.end)}"


def _restarted(stage: StageReport) -> str:
    hung = f" ({_times(stage.hangs)} because it stopped responding)" if stage.hangs else ""
    return _where(stage) + (
        f", restarted {_times(stage.restarts)}{hung}," if stage.restarts else ""
    )


def _faults(stage: StageReport) -> Iterator[str]:
    """What is wrong with a stage now."""
    if stage.slow:
        text = (
            f"takes {stage.slow:g} times longer than usual; is it overheating, or busy with other "
            "work?"
        )
        yield f"{_where(stage)} {text}"
    if stage.state in ("failed", "relinking", "restarting"):
        yield f"{_restarted(stage)} {stage.state}" + (stage.reason and f": {clean(stage.reason)}")


def _remarks(stage: StageReport, resume: str) -> Iterator[str]:
    """What a stage does without, and what it has got over."""
    where = _where(stage)
    yield from (f"{where} {clause}" for clause in left_out(stage.fast_paths, resume))
    if stage.compiling:
        yield f"{where} is compiling kernels; that happens once, and can take an hour"
    if stage.out_of_memory:
        text = "ran out of memory in a step, and retried with smaller steps"
        remedy = "`pxd start --memory SIZE` with a smaller value leaves more headroom"
        yield f"{where} {_times(stage.out_of_memory)} {text}: {remedy}"
    if stage.not_finite:
        yield f"{where} {_times(stage.not_finite)} computed NaN or infinity"
    if stage.state == "ready" and stage.reason:
        yield f"{_restarted(stage)} ready: {clean(stage.reason)}"
    elif stage.state in ("ready", "loading") and stage.restarts:
        yield f"{_restarted(stage)} {stage.state} again"


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"
