"""Background requests yield slots, blocks and time to all others, and still finish."""

from collections import Counter, deque

import pytest
from msgspec.structs import replace

from pxd.bounds import BACKGROUND_PRIORITY
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.scheduler import Scheduler
from tests.checks.checkpoints.pipeline import HOMES, CountingPipeline
from tests.checks.checkpoints.texts import END, Ask, Passage
from tests.scheduler.driver import drain, make
from tests.scheduler.offload_stages import Offloading
from tests.scheduler.pipeline import Pipeline, answer, request

ENDLESS = 1 << 20
QUESTION = [1, 2, 3]


def add_job(scheduler: Scheduler, prompts: list[list[int]], max_new: int) -> None:
    for number, tokens in enumerate(prompts, start=1):
        scheduler.add(request(number, tokens, max_new, client="job", priority=BACKGROUND_PRIORITY))


class Clocked:
    """A pipeline on which a step takes 4 units of time, and 1 more for each token."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.pipeline = Pipeline()
        self.in_flight = deque()

    def run(self, duration: int) -> Counter[int]:
        """Return how many tokens each request gets in that time."""
        tokens = Counter[int]()
        while duration > 0:
            while (step := self.scheduler.schedule()) is not None:
                self.in_flight.append((step.number, self.pipeline.run(step), 4 + len(step.tokens)))
            if not self.in_flight:
                break
            number, sampled, seconds = self.in_flight.popleft()
            for result in self.scheduler.step_done(number, sampled, seconds):
                tokens[result.request_id] += len(result.tokens)
            duration -= seconds
        return tokens


@pytest.mark.slow
@pytest.mark.parametrize("in_flight", [1, 3])
@pytest.mark.parametrize("tenant", ["", "guest"], ids=["same-key", "other-key"])
def test_chat_keeps_most_of_its_speed_and_the_job_advances(in_flight: int, tenant: str) -> None:
    scheduler = make(kv_tokens=100_000, in_flight=in_flight)
    clocked = Clocked(scheduler)
    add_job(scheduler, [[number] * 5 for number in range(60)], ENDLESS)
    clocked.run(1000)
    scheduler.add(request(0, QUESTION, ENDLESS, tenant=tenant, client="chat"))
    tokens = clocked.run(5000)
    assert tokens.pop(0) >= 0.6 * 5000 / 5
    assert tokens.total() >= 0.2 * 5000


def test_chat_pauses_for_no_more_of_a_jobs_decodes_than_a_small_chunk_has_tokens() -> None:
    scheduler = make(kv_tokens=100_000)
    clocked = Clocked(scheduler)
    add_job(scheduler, [[number] for number in range(200)], ENDLESS)
    clocked.run(1000)
    scheduler.add(request(0, QUESTION, ENDLESS, client="chat"))
    steps = [clocked.run(1) for _ in range(200)]
    assert max(step.total() for step in steps) == 1 + BLOCK_TOKENS
    assert len(sum(steps, Counter())) == 201, "all take turns"


def test_long_prompt_keeps_most_of_its_speed_beside_a_job() -> None:
    scheduler = make(kv_tokens=100_000, prefill_chunk=256)
    clocked = Clocked(scheduler)
    add_job(scheduler, [[number] * 5 for number in range(60)], ENDLESS)
    clocked.run(1000)
    scheduler.add(request(0, [7] * 6000, 1, client="agent"))
    assert clocked.run(9000)[0] == 1


@pytest.mark.parametrize("in_flight", [1, 2])
@pytest.mark.parametrize(
    "limits", [{"max_running": 1}, {"kv_tokens": 12 * BLOCK_TOKENS}], ids=["slots", "blocks"]
)
def test_job_that_holds_everything_is_preempted_for_its_own_tenant(
    limits: dict[str, int], in_flight: int
) -> None:
    scheduler = make(in_flight=in_flight, **limits)
    clocked = Clocked(scheduler)
    shared = [9] * (2 * BLOCK_TOKENS)
    add_job(scheduler, [[*shared, number] for number in range(30)], ENDLESS)
    clocked.run(400)
    scheduler.add(request(0, [7] * (10 * BLOCK_TOKENS), 5, client="agent"))
    assert clocked.run(1200)[0] == 5


def test_growing_chat_is_never_preempted_for_a_job() -> None:
    scheduler = make(kv_tokens=8 * BLOCK_TOKENS)
    scheduler.add(request(0, QUESTION, 400, tenant="chat"))
    scheduler.add(request(99, QUESTION, 20, tenant="chat"))
    chat = next(scheduler._waiting.sequences)
    prompts = [[number] * 60 for number in range(6)]
    add_job(scheduler, prompts, 100)
    answers = drain(scheduler, Pipeline())
    assert (answers[0], chat.num_preemptions) == (answer(QUESTION, 400), 0)
    assert [answers[number] for number in range(1, 7)] == [answer(p, 100) for p in prompts]


def test_chat_that_waits_for_a_jobs_prefix_does_not_stall() -> None:
    scheduler = make(prefill_chunk=BLOCK_TOKENS)
    clocked = Clocked(scheduler)
    shared = list(range(10 * BLOCK_TOKENS))
    add_job(scheduler, [shared], 1)
    clocked.run(1)
    scheduler.add(request(0, [*shared, 1], 1))
    assert clocked.run(2000) == {0: 1, 1: 1}


def test_job_recycles_its_own_blocks_but_keeps_its_common_prefix() -> None:
    scheduler = make(kv_tokens=20 * BLOCK_TOKENS, max_running=1)
    pipeline = Pipeline()
    conversation = [7] * (10 * BLOCK_TOKENS + 1)
    scheduler.add(request(0, conversation, 1))
    drain(scheduler, pipeline)
    shared = [9] * (3 * BLOCK_TOKENS)
    add_job(scheduler, [shared + [number] * (3 * BLOCK_TOKENS) for number in range(10, 20)], 1)
    job = list(scheduler._waiting.sequences)
    drain(scheduler, pipeline)
    assert [seq.start_position for seq in job] == [0] + [len(shared)] * 9
    assert scheduler.held_tokens == 10 * BLOCK_TOKENS


def test_job_writes_no_kv_to_disk() -> None:
    offloading = Offloading(stages=1)
    add_job(offloading.scheduler, [[number] * (40 * BLOCK_TOKENS) for number in range(3)], 1)
    offloading.settle()
    assert (len(offloading.answers), offloading.stores) == (3, [])


def test_agents_conversation_with_state_outlasts_a_job_that_would_fill_the_disk() -> None:
    home = replace(HOMES[0], tokens=16_000, checkpoints=2, state_blocks=20, slots=400)
    answer = [Passage(10, 20)]
    first = Ask("key", "turn", [Passage(11, 10_000), *END], answer)
    second = first._replace(prompt=[*first.prompt, *answer, *END, Passage(12, 99), *END])
    job = [
        Ask("key", "job", [Passage(number, 4000), *END], answer, priority=BACKGROUND_PRIORITY)
        for number in range(20, 40)
    ]
    totals = CountingPipeline(home).play([(0, [first]), (1, job), (600, [second])])
    assert totals["reread"] < 2 * BLOCK_TOKENS


def test_job_with_state_reads_each_of_its_documents_once() -> None:
    home = replace(HOMES[0], checkpoints=2)
    prompts = ([Passage(20 + n // 10, 4000), *END, Passage(99 + n, 300), *END] for n in range(30))
    job = [Ask("key", "job", p, [Passage(10, 20)], priority=BACKGROUND_PRIORITY) for p in prompts]
    assert CountingPipeline(home).play([(0, job)])["reread"] < 4000


def test_jobs_queue_is_no_overload_and_leaves_room_for_others() -> None:
    scheduler = make(max_running=1, max_waiting=3)
    add_job(scheduler, [QUESTION] * 3, 1)
    assert not scheduler.lacks_capacity
    scheduler.add(request(0, QUESTION, 1))
    assert next(iter(drain(scheduler, Pipeline()))) == 0


def test_job_is_no_conversation_to_wait_for() -> None:
    scheduler = make(kv_tokens=100_000)
    clocked = Clocked(scheduler)
    add_job(scheduler, [[1] * (40 * BLOCK_TOKENS)], 50)
    while not clocked.run(1):
        assert scheduler.held_tokens == 0
    assert (scheduler.num_running, scheduler.held_tokens) == (1, 0)
    clocked.run(ENDLESS)
    assert (scheduler.num_running, scheduler.held_tokens) == (0, 0)
