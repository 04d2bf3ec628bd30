"""One tenant cannot keep another from its share of slots and KV blocks, or read its cache."""

import random
from collections import Counter, deque
from collections.abc import Callable
from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.scheduler import fair_share
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.blocks import BLOCK_TOKENS, BlockHashes
from pxd.scheduler.requests import Sender, Sequence
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import StepLimits
from tests.scheduler.driver import drain, make
from tests.scheduler.pipeline import Pipeline, answer, request

ENDLESS = 1 << 20
QUESTION = [1, 2, 3]


def run(scheduler: Scheduler, pipeline: Pipeline, steps: int) -> dict[int, list[int]]:
    answers: dict[int, list[int]] = {}
    for _ in range(steps):
        step = scheduler.schedule()
        assert step is not None
        for result in scheduler.step_done(step.number, pipeline.run(step)):
            answers.setdefault(result.request_id, []).extend(result.tokens)
    return answers


@pytest.mark.parametrize(
    "limits", [{"max_running": 4}, {"kv_tokens": 12 * BLOCK_TOKENS}], ids=["slots", "blocks"]
)
def test_tenant_holding_all_slots_or_blocks_is_preempted_for_another(
    limits: dict[str, int],
) -> None:
    scheduler, pipeline = make(**limits), Pipeline()
    for number in range(1, 40):
        tokens = [number] * (BLOCK_TOKENS + 1)
        scheduler.add(request(number, tokens, ENDLESS, tenant="guest", priority=-10))
    run(scheduler, pipeline, 70)
    scheduler.add(request(0, QUESTION, 200, tenant="owner"))
    assert run(scheduler, pipeline, 2)[0] == answer(QUESTION, 1), "as soon as if it were alone"
    sequence = scheduler._running[0]
    run(scheduler, pipeline, 210)
    assert (sequence.tokens[len(QUESTION) :], sequence.num_preemptions) == (
        answer(QUESTION, 200),
        0,
    )


def test_a_request_that_does_not_fit_holds_up_no_other_tenant() -> None:
    scheduler, pipeline = make(kv_tokens=10 * BLOCK_TOKENS), Pipeline()
    for number in (1, 2):
        tokens = [number] * (5 * BLOCK_TOKENS)
        scheduler.add(request(number, tokens, 100, tenant="guest", priority=-10))
        run(scheduler, pipeline, 1)
    scheduler.add(request(0, QUESTION, 1, tenant="owner"))
    assert run(scheduler, pipeline, 2)[0] == answer(QUESTION, 1)


def test_a_tenants_only_sequence_is_not_preempted_for_a_new_one() -> None:
    scheduler, pipeline = make(kv_tokens=4 * BLOCK_TOKENS), Pipeline()
    scheduler.add(request(1, [1] * (3 * BLOCK_TOKENS + 1), 20, tenant="agent"))
    run(scheduler, pipeline, 1)
    scheduler.add(request(0, QUESTION, 1, tenant="guest"))
    assert run(scheduler, pipeline, 20).keys() == {1}
    assert drain(scheduler, pipeline) == {0: answer(QUESTION, 1)}


@pytest.mark.parametrize("tenant", ["script", "key-{}"])
def test_resumed_request_is_scheduled_before_new_requests(tenant: str) -> None:
    scheduler = make(max_running=1)
    for number in range(1, 9):
        scheduler.add(request(number, QUESTION, 1, tenant=tenant.format(number)))
    scheduler.add(request(0, QUESTION, 1, tenant=tenant.format(0), generated=1))
    assert next(iter(drain(scheduler, Pipeline()))) == 0


def test_prefix_cache_hit_requires_same_cache_salt() -> None:
    scheduler, pipeline, cached = make(), Pipeline(), []
    for number, salt in enumerate((b"laura", b"guest", b"", b"laura")):
        scheduler.add(request(number, [1] * (BLOCK_TOKENS + 1), 1, cache_salt=salt))
        while (step := scheduler.schedule()) is not None:
            results = scheduler.step_done(step.number, pipeline.run(step))
            cached += [result.num_cached_tokens for result in results]
    assert cached == [0, 0, 0, BLOCK_TOKENS]


def count_prefill_per_decode(length: int, tenant: str, name_client: Callable[[int], str]) -> float:
    """The owner's chat decodes, while prompts of `length` tokens follow each other."""
    scheduler, pipeline = make(prefix_cache=False), Pipeline()
    scheduler.add(request(0, QUESTION, ENDLESS, tenant="owner", client="chat"))
    positions = Counter[bool]()
    for number in range(1, 300):
        if len(scheduler.request_ids) == 1:
            client = name_client(number)
            scheduler.add(request(number, [1] * length, 1, tenant=tenant, client=client))
        step = scheduler.schedule()
        assert step is not None
        # A decode takes as long as 8 tokens of a prompt.
        scheduler.step_done(step.number, pipeline.run(step), seconds=7 + len(step.tokens))
        for row in step.rows:
            positions[row.request_id == 0] += row.num_tokens
    return positions[False] / positions[True]


@pytest.mark.parametrize("length", [BLOCK_TOKENS, 3000])
@pytest.mark.parametrize(
    ("tenant", "name_client"),
    [
        pytest.param("guest", lambda _: "chat", id="another-key"),
        pytest.param("guest", str, id="another-key-that-invents-clients"),
        pytest.param("owner", lambda _: "script", id="a-script-with-the-same-key"),
    ],
)
def test_prefill_and_a_chat_each_get_about_half_the_time(
    length: int, tenant: str, name_client: Callable[[int], str]
) -> None:
    assert 4 < count_prefill_per_decode(length, tenant, name_client) < 12


def test_a_subagents_prompt_never_waits_for_the_agents_output() -> None:
    assert count_prefill_per_decode(3000, "owner", lambda _: "chat") > 500


@pytest.mark.parametrize(
    ("num_cached", "length", "waits"), [(0, 60, True), (0, 128, False), (640, 700, True)]
)
def test_only_a_prompt_that_is_short_beside_its_bubble_waits_for_a_wave(
    num_cached: int, length: int, waits: bool
) -> None:
    scheduler, pipeline = make(stages=2, samples_with_prefill=True), Pipeline()
    scheduler.add(request(7, [6] * (num_cached + 1), 1))
    drain(scheduler, pipeline)
    for number in range(6):
        scheduler.add(request(number, [number] * 2, ENDLESS))
    step = scheduler.schedule()
    results = scheduler.step_done(step.number, pipeline.run(step), seconds=1)
    assert len(results) == 6, "each prompt's last chunk samples its first token"
    scheduler.add(request(6, [6] * length, 1))
    scheduler.schedule()
    assert scheduler.num_waiting == waits


TENANTS = ("anna", "ben", "carl")


@pytest.mark.parametrize("are_clients", [False, True], ids=["tenants", "clients-of-one-key"])
@given(st.randoms(use_true_random=True), st.integers(2, 20))
def test_nobodys_prompts_get_ahead_of_another_active_sender(
    are_clients: bool, dice: random.Random, num_running: int
) -> None:
    """Steps take up to a second. An adversary chooses among the prompts whose turn it is."""
    credit = fair_share.PromptCredit()
    hashes = BlockHashes(b"", BLOCK_TOKENS, b"", ())
    senders = [Sender("key", name) if are_clients else Sender(name, "") for name in TENANTS]
    prompts = {
        sender: Sequence(request(0, QUESTION, 1, **sender._asdict()), hashes) for sender in senders
    }
    max_turn_s = min(fair_share.TURN_PER_REQUEST * (num_running - 2), fair_share.MAX_TURN)
    max_debt_s = max_turn_s + 1
    # By how many seconds one tenant is ahead of another, in the period in which that is most.
    leads = dict.fromkeys(permutations(senders, 2), 0.0)
    for _ in range(5):
        prefilling = dice.sample(senders, dice.randint(1, 3))
        decoding = set(dice.sample(senders, dice.randint(0, 3)))
        for _ in range(dice.randint(1, 60)):
            selected = credit.select([prompts[name] for name in prefilling], decoding)
            if decoding <= set(prefilling):
                assert selected, "all active tenants have prompts, and each waits for another"
            served = selected[0].sender if selected else None
            seconds = dice.random()
            credit.charge({served: 1.0} if served else {}, seconds)
            if served:
                credit.start_turn(seconds, num_running)
            for tenant, other in leads:
                gain = {tenant: seconds, other: -seconds, None: -seconds}.get(served, 0)
                is_active = other in prefilling or other in decoding
                # A client's debt is forgotten once it has no request.
                is_active &= not are_clients or tenant in prefilling or tenant in decoding
                leads[tenant, other] = max(0, leads[tenant, other] + gain) if is_active else 0
            assert max(leads.values()) <= 2 * max_debt_s


def test_time_charged_to_a_tenant_resets_when_pipeline_goes_idle() -> None:
    scheduler, pipeline = make(), Pipeline()
    scheduler.add(request(0, [1] * 100, 1, tenant="agent"))
    step = scheduler.schedule()
    scheduler.step_done(step.number, pipeline.run(step), seconds=10)
    drain(scheduler, pipeline)
    scheduler.add(request(1, [1], ENDLESS, tenant="guest"))
    run(scheduler, pipeline, 3)
    scheduler.add(request(2, QUESTION, 1, tenant="agent"))
    assert 2 in run(scheduler, pipeline, 3)


def serve_users(tenants: list[str], stages: int, seconds: float) -> Counter[int]:
    """Return how many answers each user gets in that time, who asks again at once."""
    scheduler = make(stages=stages, in_flight=stages, max_running=16, prefix_cache=False)
    pipeline = Pipeline()
    dice = random.Random(0)
    users: list[int] = []  # by request

    def ask(user: int) -> None:
        scheduler.add(request(len(users), [1] * 60, dice.randint(40, 120), tenant=tenants[user]))
        users.append(user)

    for user in range(len(tenants)):
        ask(user)
    answers = Counter[int]()
    in_flight: deque[tuple[PlannedStep, float]] = deque()
    busy_until = [0.0] * stages
    now = 0.0
    while now < seconds:
        while step := scheduler.schedule(StepLimits(work_budget=0)):
            end = now
            for stage in range(stages):
                end = busy_until[stage] = max(end, busy_until[stage]) + len(step.tokens) / 200
            in_flight.append((step, end))
        assert scheduler.lacks_capacity == (len(tenants) > 16)
        step, end = in_flight.popleft()
        for result in scheduler.step_done(step.number, pipeline.run(step), end - now):
            if result.finish:
                answers[users[result.request_id]] += 1
                ask(users[result.request_id])
        now = end
    return answers


@pytest.mark.slow
def test_batching_prefills_in_waves_raises_throughput_and_stays_fair(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    tenants = ["team"] * 12 + ["script"] * 24
    answers = serve_users(tenants, stages=8, seconds=150)
    assert len(answers) == len(tenants), "nobody starves"
    assert sum(answers[user] for user in range(12)) > 0.4 * answers.total()
    monkeypatch.setattr(fair_share, "MAX_TURN", 0)
    assert answers.total() > 1.3 * serve_users(tenants, stages=8, seconds=150).total()


def test_lacks_capacity_is_false_while_requests_await_prefill_wave() -> None:
    assert serve_users(["team"] * 12, stages=8, seconds=30).total() > 12


@pytest.mark.parametrize(("users", "stages"), [(2, 3), (8, 1)], ids=["two-users", "one-machine"])
def test_prefill_waves_have_no_effect_with_two_users_or_one_stage(
    monkeypatch: pytest.MonkeyPatch, users: int, stages: int
) -> None:
    tenants = [str(user) for user in range(users)]
    answers = serve_users(tenants, stages, seconds=20)
    monkeypatch.setattr(fair_share, "MAX_TURN", 0)
    assert answers == serve_users(tenants, stages, seconds=20)
