"""The router of one ingress, under any order of events."""

import random
from collections import Counter
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from msgspec.structs import replace

from pxd.cluster.reports import KvUsage
from pxd.scheduler.blocks import BlockHashes
from pxd.serving.requests.routing.choose_pipeline import (
    BLOCKS_PER_SLACK,
    HASHED_SLACK,
    SESSION_SLACK,
    NoPipeline,
    PipelineCandidate,
    Router,
    RoutingHints,
    rendezvous_hash,
)
from pxd.serving.requests.routing.circuit_breaker import FAILURES_TO_OPEN, PAUSES_S, CircuitBreaker
from pxd.serving.requests.routing.prefix_affinity import MAX_PREFIX_BLOCKS, PrefixAffinity

NAMES = ("p", "q", "r")


def candidate(name: str, load: int = 0, kv_pressure: int = 0, **more: object) -> PipelineCandidate:
    return PipelineCandidate(id=name, load=load, kv_pressure=kv_pressure, report=(load,), **more)  # type: ignore[arg-type]


def pool(**loads: int) -> list[PipelineCandidate]:
    return [candidate(name, loads.get(name, 0)) for name in NAMES]


def prefix(text: Iterable[int], blocks: int) -> list[bytes]:
    return BlockHashes(b"m", 1).hash_prefix(list(text), blocks)


def choose(
    router: Router, candidates: list[PipelineCandidate], now: float = 0.0, **hints: object
) -> str:
    """And the request has ended at once."""
    chosen = router.choose(candidates, RoutingHints(**hints), now)  # type: ignore[arg-type]
    router.release(chosen)
    return chosen


def open_circuit(router: Router, name: str, now: float) -> None:
    for _ in range(FAILURES_TO_OPEN):
        router.record_failure(name, now, now)


# Sessions.


def test_session_keeps_its_pipeline_while_load_is_within_slack() -> None:
    router = Router()
    own = rendezvous_hash("s", NAMES)
    for load in range(SESSION_SLACK + 1):
        assert choose(router, pool(**{own: load}), session="s") == own


def test_a_session_leaves_an_overloaded_pipeline_and_comes_back() -> None:
    router = Router()
    own = rendezvous_hash("s", NAMES)
    second = rendezvous_hash("s", [name for name in NAMES if name != own])
    assert choose(router, pool(**{own: SESSION_SLACK + 1}), session="s") == second
    tight = [candidate(name, kv_pressure=2 if name == own else 0) for name in NAMES]
    assert choose(router, tight, session="s") == second
    assert choose(router, pool(), session="s") == own


def test_separate_routers_choose_the_same_pipeline_for_a_session() -> None:
    sessions = [str(number) for number in range(50)]
    routers = Router(), Router()
    chosen = [[choose(router, pool(), session=s) for s in sessions] for router in routers]
    assert chosen[0] == chosen[1]
    assert set(chosen[0]) == set(NAMES)


# Prefixes.


def test_router_prefers_pipeline_with_cached_prefix() -> None:
    router = Router()
    first = prefix(range(100), 10)
    router.record_prefix(first, "q")
    assert choose(router, pool(q=1), prefix=prefix(range(100), 20)) == "q"
    for session in "abcdef":
        assert choose(router, pool(), prefix=first, session=session) == "q"


@pytest.mark.slow
@pytest.mark.parametrize("session", ["", "same", "own-{}"])
@pytest.mark.parametrize("start", ["cold", "warm", "one-by-one"])
def test_agents_with_one_system_prompt_are_spread_and_then_stay(start: str, session: str) -> None:
    router = Router()

    def send(agent: int, turn: int) -> str:
        names = prefix([0] * 200 + [agent] * turn, 200 + turn)
        hints = RoutingHints(prefix=names, session=session.format(agent))
        chosen = router.choose(pool()[:2], hints, 0.0)
        if start != "cold" or turn > 1:
            router.record_prefix(names, chosen)
        if start == "one-by-one" or turn > 1:
            router.release(chosen)
        return chosen

    homes = [send(agent, 1) for agent in range(12)]
    assert 4 <= homes.count("p") <= 8
    for agent, home in enumerate(homes):
        router.record_prefix(prefix([0] * 200 + [agent], 201), home)
    for turn in range(2, 6):
        assert [send(agent, turn) for agent in range(12)] == homes


@pytest.mark.parametrize(
    ("blocks", "growth"),
    [(100, 3), (100, 0), (MAX_PREFIX_BLOCKS, -3)],
    ids=["short-turns", "regenerated", "very-long"],
)
def test_turns_that_add_no_full_block_keep_prefix_affinity(blocks: int, growth: int) -> None:
    router = Router()
    names = prefix(range(blocks), blocks)
    router.record_prefix(names, "q")
    for turn in range(1, 10):
        assert choose(router, pool(q=8), prefix=names, tail=(0,) * (30 + turn * growth)) == "q"


@pytest.mark.parametrize("num_dropped", [0, 2], ids=["whole-output", "part-of-output"])
@pytest.mark.parametrize("num_side_requests", [2, 7])
def test_requests_branching_off_a_conversation_keep_prefix_affinity(
    num_side_requests: int, num_dropped: int
) -> None:
    router = Router()
    router.record_prefix(prefix(range(100), 100), "q")  # the prompt
    router.record_prefix(prefix(range(105), 105), "q")  # with its output
    for request in range(num_side_requests + 1):
        tokens = [*range(105 - num_dropped), request]
        hashes = prefix(tokens, len(tokens))
        assert choose(router, pool(q=2), prefix=hashes) == "q"
        router.record_prefix(hashes, "q")


def test_short_questions_sharing_a_system_prompt_are_load_balanced() -> None:
    router = Router()
    system = prefix(range(200), 200)
    router.record_prefix(system, "q")
    hints = [RoutingHints(prefix=system, tail=(question,)) for question in range(16)]
    assert [router.choose(pool()[:2], hint, 0.0) for hint in hints].count("p") >= 6


def test_continues_on_hint_pins_pipeline_unless_it_failed() -> None:
    assert choose(Router(), pool(q=9), continues_on="q") == "q"
    assert choose(Router(), pool(), continues_on="q", failures={"q": 1}) != "q"


def test_router_picks_pipeline_with_longest_matching_prefix() -> None:
    router = Router()
    router.record_prefix(prefix(range(100), 20), "q")
    router.record_prefix(prefix(range(100), 8), "r")  # others with the same system prompt
    assert choose(router, pool(), prefix=prefix(range(100), 30)) == "q"
    assert choose(router, pool(), prefix=prefix([*range(8), 0, 0, 0], 11)) == "r"


def test_longer_cached_prefix_tolerates_more_load_before_rerouting() -> None:
    router = Router()
    long, short = prefix(range(900), 4 * BLOCKS_PER_SLACK), prefix(range(50, 90), 2)
    for known in (long, short):
        router.record_prefix(known, "q")
    assert choose(router, pool(q=4), prefix=long) == "q"
    assert choose(router, pool(q=5), prefix=long) != "q"
    assert choose(router, pool(q=HASHED_SLACK + 1), prefix=short) != "q"


def test_fresh_routers_pick_same_pipeline_for_same_prefix() -> None:
    chosen = Counter()
    for number in range(60):
        names = prefix([number] * 9, 9)
        assert choose(Router(), pool(), prefix=names) == choose(Router(), pool(), prefix=names)
        chosen[choose(Router(), pool(), prefix=names)] += 1
    assert set(chosen) == set(NAMES)


def test_prefix_affinity_ignores_pipeline_without_prefix_cache() -> None:
    router = Router()
    router.record_prefix(prefix(range(100), 50), "q")
    candidates = [replace(one, prefix_cache=one.id != "q") for one in pool(p=2, q=2, r=0)]
    assert choose(router, candidates, prefix=prefix(range(100), 50)) == "r"
    nobody = [replace(one, prefix_cache=False) for one in pool(p=2, q=1, r=2)]
    assert choose(router, nobody, prefix=prefix(range(100), 50)) == "q"


@given(
    st.lists(st.tuples(st.lists(st.integers(0, 2), max_size=12), st.sampled_from(NAMES))),
    st.integers(1, 20),
)
def test_prefix_affinity_is_bounded_and_evicts_last_blocks_first(
    served: list[tuple[list[int], str]], limit: int
) -> None:
    memory = PrefixAffinity(limit)
    for tokens, pipeline_id in served:
        names = prefix(tokens, len(tokens))
        memory.remember(names, pipeline_id)
        assert len(memory._pipelines) <= limit
        found = list(memory.find(names))
        # What is left of the latest is a whole beginning of it.
        assert found == [(length, pipeline_id) for length in range(min(len(names), limit), 0, -1)]


def test_very_long_prompt_does_not_evict_other_prefix_affinity_entries() -> None:
    memory = PrefixAffinity(MAX_PREFIX_BLOCKS + 1)
    memory.remember([b"other"], "q")
    memory.remember(prefix([0] * 5000, 5000), "p")
    assert list(memory.find([b"other"])) == [(1, "q")]


# Circuits.


def test_a_circuit_opens_and_lets_one_probe_through_after_a_pause() -> None:
    router = Router()
    open_circuit(router, "p", 10.0)
    busy = pool(q=5, r=5)
    assert choose(router, busy, 10.0 + PAUSES_S[0] / 2) != "p"
    later = 10.0 + PAUSES_S[0]
    assert choose(router, busy, later) == "p"
    assert choose(router, busy, later) != "p", "one probe at a time"
    router.record_failure("p", later, later + 0.5)
    assert choose(router, busy, later + 0.5 + PAUSES_S[0]) != "p", "the next pause is longer"
    later += 0.5 + PAUSES_S[1]
    assert choose(router, busy, later) == "p"
    router.record_success("p", later - 20)
    assert choose(router, busy, later) != "p", "that one was sent before it failed"
    router.record_success("p", later)
    assert [choose(router, busy, later) for _ in range(5)] == ["p"] * 5


def test_open_circuit_allows_new_probe_if_previous_one_has_no_result() -> None:
    router = Router()
    open_circuit(router, "p", 0.0)
    busy = pool(q=5, r=5)
    assert choose(router, busy, PAUSES_S[0]) == "p"
    assert choose(router, busy, 2 * PAUSES_S[0]) == "p"


def test_simultaneous_request_failures_do_not_open_circuit_breaker() -> None:
    circuit = CircuitBreaker()
    for number in range(50):
        circuit.record_failure(number / 100, 1.0 + number / 100)
    assert not circuit.is_open(1.5)


def test_router_picks_least_loaded_pipeline_when_all_circuits_are_open() -> None:
    router = Router()
    for name in NAMES:
        open_circuit(router, name, 0.0)
    assert choose(router, pool(p=1, r=1), 0.1) == "q"


def test_choose_raises_no_pipeline_without_healthy_candidate() -> None:
    with pytest.raises(NoPipeline):
        choose(Router(), [candidate("p", healthy=False)])
    with pytest.raises(NoPipeline):
        choose(Router(), [])


# Any order of events.


@given(st.integers(1, 5), st.integers(10, 60), st.booleans())
def test_in_flight_requests_are_balanced_even_with_identical_prefixes(
    pipelines: int, requests: int, alike: bool
) -> None:
    """Requests that stay are shared out, even if all begin alike and no head says a word."""
    router = Router()
    candidates = [candidate(str(number)) for number in range(pipelines)]
    counts: Counter[str] = Counter()
    for number in range(requests):
        names = prefix([0 if alike else number] * 3, 3)
        counts[router.choose(candidates, RoutingHints(prefix=names), 0.0)] += 1
    least, most = min(counts[each.id] for each in candidates), max(counts.values())
    assert most - least - least // 4 <= HASHED_SLACK + 1


class RouterMachine(RuleBasedStateMachine):
    """Requests come, end, fail and succeed while pipelines come and go."""

    def __init__(self) -> None:
        super().__init__()
        self.router = Router()
        self.now = 0.0
        self.listed = {name: candidate(name) for name in NAMES}
        self.flying: list[tuple[str, float]] = []
        self.sessions: dict[str, str] = {}

    @rule(seconds=st.sampled_from([0.1, 1.0, 10.0]))
    def time_passes(self, seconds: float) -> None:
        self.now += seconds

    @rule(
        name=st.sampled_from([*NAMES, "s", "t"]),
        load=st.integers(0, 30),
        kv_pressure=st.integers(0, 3),
        healthy=st.booleans(),
        degraded=st.booleans(),
    )
    def a_head_speaks(self, name: str, **said: object) -> None:
        self.listed[name] = candidate(name, **said)  # type: ignore[arg-type]

    @rule(name=st.sampled_from(NAMES))
    def the_plan_drops(self, name: str) -> None:
        self.listed.pop(name, None)

    @rule(
        session=st.sampled_from(["", "1", "2"]),
        tokens=st.lists(st.integers(0, 1), max_size=6),
        failures=st.dictionaries(st.sampled_from(NAMES), st.integers(1, 3)),
    )
    def somebody_asks(self, session: str, tokens: list[int], failures: dict[str, int]) -> None:
        candidates = list(self.listed.values())
        names = prefix(tokens, len(tokens))
        hints = RoutingHints(session=session, prefix=names, failures=failures)
        healthy = {each.id for each in candidates if each.healthy}
        closed = {name for name in healthy if not self.router.is_circuit_open(name, self.now)}
        if not healthy:
            with pytest.raises(NoPipeline):
                self.router.choose(candidates, hints, self.now)
            return
        chosen = self.router.choose(candidates, hints, self.now)
        assert chosen in (closed or healthy)
        states = {
            name: (self.listed[name].degraded, failures.get(name, 0)) for name in closed or healthy
        }
        assert states[chosen] == min(states.values())
        self.flying.append((chosen, self.now))
        self.router.record_prefix(names, chosen)

    @precondition(lambda self: self.flying)
    @rule(which=st.integers(0, 99), how=st.sampled_from(["failed", "succeeded", "left"]))
    def one_ends(self, which: int, how: str) -> None:
        name, began = self.flying.pop(which % len(self.flying))
        if how == "failed":
            self.router.record_failure(name, began, self.now)
        elif how == "succeeded":
            self.router.record_success(name, began)
        self.router.release(name)

    @invariant()
    def nothing_is_kept_of_what_is_gone(self) -> None:
        router = self.router
        router._sync(list(self.listed.values()))
        flying = Counter(name for name, _ in self.flying)
        assert {
            name: each.num_in_flight
            for name, each in router._pipelines.items()
            if each.num_in_flight
        } == flying
        assert set(router._pipelines) == set(self.listed) | set(flying)


TestRouterMachine = RouterMachine.TestCase


@given(
    st.lists(st.integers(0, SESSION_SLACK), min_size=3, max_size=3),
    st.text(min_size=1),
    st.lists(st.sampled_from(["come", "go"]), max_size=20),
)
def test_session_is_sticky_until_its_pipeline_is_degraded(
    loads: list[int], session: str, events: list[str]
) -> None:
    router = Router()
    candidates = pool(**dict(zip(NAMES, loads, strict=True)))
    own = choose(router, candidates, session=session)
    for event in events:
        others = [each for each in candidates if each.id == own or event == "come"]
        assert choose(router, others, session=session) == own
    sick = [replace(each, degraded=each.id == own) for each in candidates]
    assert choose(router, sick, session=session) != own


@pytest.mark.parametrize(
    ("used", "total", "kv_pressure"),
    [(0, 9, 0), (699, 1000, 0), (700, 1000, 1), (850, 1000, 2), (950, 1000, 3), (2100, 3001, 0)],
)
def test_kv_pressure_rises_at_70_85_and_95_percent_usage(
    used: int, total: int, kv_pressure: int
) -> None:
    assert KvUsage(total, total - used, 0).pressure == kv_pressure


members = st.lists(st.text(max_size=3), min_size=1, max_size=8, unique=True)
keys = st.lists(st.text(), min_size=1, max_size=20)


@given(keys, members, st.text(min_size=4))
def test_rendezvous_hash_moves_keys_only_to_the_new_member(
    keys: list[str], members: list[str], newcomer: str
) -> None:
    """And read the other way: one that leaves moves its own keys only."""
    for key in keys:
        assert rendezvous_hash(key, [*members, newcomer]) in {
            rendezvous_hash(key, members),
            newcomer,
        }


@given(st.text(), members, st.randoms(use_true_random=False))
def test_rendezvous_hash_ignores_member_order(
    key: str, members: list[str], shuffler: random.Random
) -> None:
    shuffled = list(members)
    shuffler.shuffle(shuffled)
    assert rendezvous_hash(key, shuffled) == rendezvous_hash(key, members)


def test_rendezvous_hash_spreads_keys_evenly_and_moves_few_on_join() -> None:
    sessions = [f"session-{i}" for i in range(4000)]
    four, five = ["a", "b", "c", "d"], ["a", "b", "c", "d", "e"]
    shares = Counter(rendezvous_hash(session, four) for session in sessions)
    assert all(abs(shares[member] - 1000) < 100 for member in four)
    moved = sum(rendezvous_hash(s, four) != rendezvous_hash(s, five) for s in sessions)
    assert abs(moved - 800) < 100


def test_rendezvous_hash_matches_golden_values() -> None:
    chosen = "".join(rendezvous_hash(f"session-{i}", list("abc")) for i in range(12))
    assert chosen == "bbbcabaaccca"


def test_rendezvous_hash_accepts_key_with_lone_surrogate() -> None:
    assert rendezvous_hash("\ud800 not utf-8", ["a"]) == "a"


def test_rendezvous_hash_depends_on_boundary_between_key_and_member() -> None:
    whole = [rendezvous_hash(f"{i}1", ["x", "y"]) for i in range(20)]
    assert whole != [rendezvous_hash(f"{i}", ["1x", "1y"])[1] for i in range(20)]


@pytest.mark.parametrize("session", ["", "one", "two", "three"])
def test_a_slower_pipeline_gets_requests_only_while_the_fastest_is_busy(session: str) -> None:
    router, hints = Router(), RoutingHints(session=session)
    candidates = [PipelineCandidate(id="p", slowdown=3.0), PipelineCandidate(id="q")]
    for _ in range(3):
        assert router.choose(candidates, hints, 0.0) == "q"
        router.release("q")
    assert "p" in {router.choose(candidates, hints, 0.0) for _ in range(16)}


def test_uncached_requests_are_routed_by_speed_weighted_load() -> None:
    router = Router()
    candidates = [PipelineCandidate(id="mac", slowdown=1.5), PipelineCandidate(id="card")]
    for number in range(20):
        assert router.choose(candidates, RoutingHints(prefix=[bytes([number])]), 0.0) == "card"
        router.release("card")
    chosen = [router.choose(candidates, RoutingHints(), 0.0) for _ in range(10)]
    assert chosen.count("mac") == 4


@pytest.mark.parametrize(("slowdown", "expected"), [(1.5, "mac"), (4.0, "card")])
@pytest.mark.parametrize("session", ["", "one"])
def test_a_conversation_leaves_its_cache_only_for_a_much_faster_pipeline(
    slowdown: float, expected: str, session: str
) -> None:
    router = Router()
    hints = RoutingHints(session=session, prefix=[bytes([block]) for block in range(200)])
    router.record_prefix(hints.prefix, "mac")
    candidates = [PipelineCandidate(id="mac", slowdown=slowdown), PipelineCandidate(id="card")]
    assert router.choose(candidates, hints, 0.0) == expected
