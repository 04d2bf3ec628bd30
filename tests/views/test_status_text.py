"""Over random histories of a cluster, each clause of the headline is true, and none is missing."""

import io
import re

import pytest
import trio
from hypothesis import event, example, given
from hypothesis import strategies as st
from rich.console import Console

from pxd.api_types.status import ClusterStatus
from pxd.cluster.membership.member_list import DROP_AFTER_S
from pxd.doctor import cluster_health
from pxd.serving.operations import former_members
from pxd.views.status import Overview
from pxd.views.status_text import MAX_CLAUSES, StatusText
from pxd.web.dashboard import build_dashboard
from tests.doctor import fakes
from tests.serving.conftest import inline_clock
from tests.views.histories import LAYERS, MACHINES, History

PLANNED_S = 6.0
"""After this time, the plan reflects a change."""
RECENT_S = 600.0

_CLAUSES = {
    "awaited": r"Waiting for (.*): (?:wake \w+, or )?run `pxd start` there",
    "down": r"(.*) cannot answer",
    "loaded": r"(.*) (?:is|are) loaded",
    "loading": r"(.*) (?:is|are) loading",
    "waits": r"(.*) (?:is|are) waiting to load",
    "unloading": r"(.*) (?:is|are) being unloaded",
    "interrupted": r"(.*) (?:is|are) interrupted",
    "no fit": r"(.*) do(?:es)? not fit",
    "failed": r"(.*) cannot be loaded",
    "offline": r"(.*) (?:is|are) offline",
    "silent": r"(.*) (?:is|are) not responding",
    "lost": r"(a|\d+) requests? (?:was|were) lost recently",
    "stuck": r"(.*) cannot finish draining",
    "draining": r"(.*) (?:is|are) being drained",
    "forming": r"(the cluster) is forming",
    "warnings": r"there (?:is|are) (\d+) warnings?",
}

Step = tuple[str, str, float]
"""What happens, to whom, and how many seconds pass afterwards."""

_pauses = st.sampled_from([0.0, 1.5, 7.0, 7.0, 70.0, 610.0])
_of_machines = [
    "join",
    "join",
    "die",
    "die",
    "stop",
    "silence",
    "forget",
    "drain",
    "drain",
    "force",
]
steps = st.lists(
    st.tuples(
        st.sampled_from([*_of_machines, "resume", "fail"]), st.sampled_from(MACHINES), _pauses
    )
    | st.tuples(
        st.sampled_from(["use", "only", "unpin", "ask", "ask and stay"]),
        st.sampled_from(list(LAYERS)),
        _pauses,
    )
    | st.tuples(st.sampled_from(["finish"] * 9 + ["lose an answer"]), st.just(""), _pauses),
    min_size=3,
    max_size=14,
)
capacities = st.lists(st.sampled_from([0, 1, 2, 3, 4, 6, 8]), min_size=4, max_size=4)


def claims_of(headline: str) -> dict[str, set[str]]:
    """The subjects of each kind of clause. A clause that this test does not know is an error."""
    claims = {}
    for clause in headline.removeprefix("Healthy: ").split("; "):
        [(kind, found)] = [(k, m) for k, p in _CLAUSES.items() if (m := re.fullmatch(p, clause))]
        subjects = re.sub(r" \(.*?\)", "", found[1])
        claims[kind] = set(re.split(", | and ", subjects)) - {"no model"}
    return claims


def recent_losses(history: History) -> int:
    """The losses since the last long pause between two, unless that pause is now."""
    count, later = 0, trio.current_time()
    for at in reversed(history.losses):
        if later - at >= RECENT_S:
            break
        count, later = count + 1, at
    return count


def free_layers(history: History, model: str) -> int:
    """How many layers the machines in service can take beside the other models."""
    return sum(
        history.capacity[name]
        - sum(end - start for other, start, end in history.held[name] if other != model)
        for name in history.running
        if name not in history.drained
    )


def check_models(history: History, claims: dict[str, set[str]], *, is_planned: bool) -> None:
    for model in LAYERS:
        answers, size = history.can_answer(model), LAYERS[model]
        is_wanted = model in history.pinned or model in history.asked
        truth = {
            "loaded": answers,
            "loading": not answers
            and any(history.stages(model, "loading"))
            and size <= sum(history.capacity[name] for name in history.running),
            "no fit": not answers
            and (max(size, 1) > free_layers(history, model) or not is_planned),
            "failed": not answers and (not size or any(history.stages(model, "failed"))),
            "interrupted": not answers and not is_planned,
            "down": not answers and ("awaited" in claims or not is_planned),
            "waits": not answers and (is_wanted or not is_planned),
            "unloading": model not in history.pinned or not is_planned,
        }
        for kind, is_true in truth.items():
            assert is_true or model not in claims.get(kind, ()), (model, kind)


def check(history: History) -> dict[str, set[str]]:
    status = history.status()
    headline = StatusText(status).headline()
    claims = claims_of(headline.text)
    is_planned = trio.current_time() >= history.changed_at + PLANNED_S
    check_models(history, claims, is_planned=is_planned)

    machines, lost = history.machines, recent_losses(history)
    draining = {name for name in history.running if name in history.drained and history.held[name]}
    awaited = claims.get("awaited", set())
    assert all(machines[name] in ("dead", "stopped") for name in awaited)
    assert not awaited or headline.text.startswith("Waiting for")
    facts = {
        "offline": {name for name in machines if machines[name] == "dead"} - awaited,
        "silent": {name for name in machines if machines[name] == "silent"},
        "lost": {"a" if lost == 1 else str(lost)} if lost else set(),
    }
    said_draining = claims.get("stuck", set()) | claims.get("draining", set())
    assert said_draining <= draining
    assert all(claims[kind] == facts[kind] for kind in claims.keys() & facts)
    down = {model for model in history.pinned if not history.can_answer(model) and is_planned}
    if len(claims) < MAX_CLAUSES:
        assert all(kind in claims for kind in facts if facts[kind])
        assert said_draining == draining
        assert down <= set().union(*claims.values())

    is_healthy = headline.text.startswith("Healthy")
    assert is_healthy == (headline.health == "ok")
    has_failed = any(any(history.stages(model, "failed")) for model in LAYERS)
    assert not (is_healthy and (any(facts.values()) or draining or down or has_failed))
    check_details(history, status, is_planned=is_planned)
    return claims


def check_details(history: History, status: ClusterStatus, *, is_planned: bool) -> None:
    words = {"alive": "online", "suspect": "silent", "dead": "dead", "left": "stopped"}
    assert {node.name: words[node.state] for node in status.nodes} == history.machines
    assert all(node.rtt_ms is None for node in status.nodes if node.name not in history.running)
    in_service = [
        node for node in status.nodes if node.name in history.running and not node.drained
    ]
    for model in status.models:
        assert all(history.machines.get(spare.node) == "online" for spare in model.spares)
        if is_planned and (offer := re.search(r"machines? offers? ([\d.]+) GiB", model.reason)):
            table = sum(node.memory_gib for node in in_service)
            assert float(offer[1]) == pytest.approx(table, abs=0.05)


def check_screens(status: ClusterStatus) -> None:
    headline, screen = StatusText(status).headline().text, io.StringIO()
    Console(file=screen, width=1000).print(Overview(status))
    assert headline == build_dashboard(status).headline
    assert headline in screen.getvalue()
    assert not re.search(r"epoch|\[\d+, ?\d+\)|\b(dead|alive|serving)\b", screen.getvalue())


async def check_promises(history: History) -> None:
    """What the headline says of the future comes true, if all loads succeed."""
    await history.wait(PLANNED_S)
    claims = check(history)
    check_screens(history.status())
    for _ in range(4):
        await history.happen("finish", "")
        await history.wait(40)
        check(history)
    assert not any(history.held[name] for name in claims.get("draining", ()))
    for model in {*claims.get("loading", ()), *claims.get("waits", ())} & {*history.pinned}:
        # It may wait for a silent machine, which these histories never declare dead.
        assert history.can_answer(model) or "silent" in claims, model
    # Idle models make capacity, and a failed load that is tried again may succeed.
    if not history.asked and not {"failed", "warnings"} & claims.keys():
        assert all(history.held[name] for name in claims.get("stuck", ()))


async def play(capacity: list[int], schedule: list[Step]) -> None:
    history = History(dict(zip(MACHINES, capacity, strict=True)))
    async with trio.open_nursery() as nursery:
        history.start(nursery)
        check(history)
        await history.wait(PLANNED_S)
        for what, who, pause in [("finish", "", 0.0), *schedule]:
            await history.happen(what, who)
            check(history)
            await history.wait(pause)
            for kind in check(history):
                event(kind)
        await check_promises(history)
        nursery.cancel_scope.cancel()


@given(capacities, steps)
@example([1, 1, 0, 0], [("drain", "b", 70), ("use", "huge", 7)])
@example([2, 2, 0, 0], [("die", "b", 610), ("forget", "b", 7), ("lose an answer", "", 70)])
@example([4, 0, 0, 0], [("unpin", "small", 7), ("ask", "medium", 7), ("finish", "", 70)])
@pytest.mark.slow
def test_the_headline_is_true(capacity: list[int], schedule: list[Step]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(former_members, "write_private", lambda *_: None)
        trio.run(play, capacity, schedule, clock=inline_clock(patch))


async def check_wait(what: str, state: str, advice: str) -> None:
    history = History({"a": 1, "b": 1, "c": 0, "d": 0})
    async with trio.open_nursery() as nursery:
        history.start(nursery)
        await history.wait(PLANNED_S)
        await history.happen("finish", "")
        await history.wait(PLANNED_S)
        await history.happen(what, "b")
        remedy = f"{advice} `pxd start` there"
        for pause in (12, DROP_AFTER_S, 600):
            await history.wait(pause)
            status = history.status()
            headline = StatusText(status).headline().text
            assert re.fullmatch(
                rf"Waiting for b \({state} .*\): {remedy}; small cannot answer", headline
            )
            assert status.models[0].reason.startswith(f"b is {state}, so ")
            [finding] = cluster_health.check_models(fakes.facts(status=status))
            assert finding.text.startswith(f"waiting for b ({state} ")
            assert finding.remedy == remedy
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("what", "state", "advice"),
    [("stop", "stopped", "run"), ("die", "offline", "wake it, or run")],
)
def test_the_words_lead_with_a_needed_machine(
    monkeypatch: pytest.MonkeyPatch, what: str, state: str, advice: str
) -> None:
    monkeypatch.setattr(former_members, "write_private", lambda *_: None)
    trio.run(check_wait, what, state, advice, clock=inline_clock(monkeypatch))
