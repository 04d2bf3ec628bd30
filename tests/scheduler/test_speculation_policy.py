"""Speculation against plain decoding in virtual time, on machines where it pays and where not."""

import random
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from statistics import mode

import pytest

from pxd.pipeline.timings import PipelineTimings
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.chunk_size import PassCost
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import StepLimits
from pxd.scheduler.speculation_policy import DraftPrices
from pxd.units import cdiv
from pxd.wire import MAX_DRAFT_TOKENS, MAX_MTP_ROWS, MAX_MTP_TOKENS, Drafts, SampledToken
from tests.scheduler.configs import scheduler_config
from tests.scheduler.pipeline import request


@dataclass(frozen=True)
class Machine:
    """Milliseconds: a `plain` step; what any draft tokens add, and `each` of them; a pass of the
    `mtp` head; and what a step takes more after a rejection, or with drafts in a `batch`."""

    plain: float
    any: float
    each: float
    mtp: float
    rollback: float = 0.0
    batch: float = 0.0

    def verify_ms(self, count: int, rows: int = 1) -> float:
        num_further = rows * (count + 1) - 1
        ms = self.plain + self.any + num_further * self.each if num_further else self.plain
        return ms + self.batch if count and rows > 1 else ms

    @property
    def prices(self) -> DraftPrices:
        steps = tuple(map(self.verify_ms, range(MAX_DRAFT_TOKENS + 1)))
        return DraftPrices(step_s=steps, drafter_s=self.mtp, reshape_s=0)


CPU = Machine(plain=75, any=0, each=27, mtp=15)
SLOW_LINKS = Machine(plain=200, any=0, each=20, mtp=15)
GPU = Machine(plain=30, any=8, each=0.3, mtp=2.5)
RECURRENT = replace(GPU, rollback=38)

Rate = Callable[[int], float]
"""The chance that a draft token is right, by its position."""


def bursts(position: int) -> float:
    return 1.0 if position // 6 % 2 else 0.1


class Simulation:
    """Runs `requests` at once, on stages that take `shares` of a step."""

    def __init__(
        self,
        machine: Machine,
        *,
        lookup: bool = False,
        predicted: Machine | None = None,
        requests: int = 1,
        shares: tuple[float, ...] = (1.0,),
    ) -> None:
        self.machine = machine
        self.lookup = lookup
        self.requests = requests
        self.shares = shares
        self.dice = random.Random(1)
        self.slow_steps = range(0)  # Another program triples their time.
        self.draft_lengths: list[int] = []
        self.batch_sizes: list[int] = []
        is_hybrid = requests > 1
        config = scheduler_config(
            kv_tokens=16384,
            max_in_flight=len(shares),
            prefix_cache=False,
            has_mtp=not lookup,
            max_drafting_requests=MAX_MTP_ROWS,
            state_blocks=1 if machine.rollback or is_hybrid else 0,
            snapshots=MAX_MTP_TOKENS if is_hybrid else 0,
        )
        self.scheduler = Scheduler(config)
        prices = (predicted or machine).prices._replace(stage_shares=shares)
        self.timings = PipelineTimings(PassCost(), prices)
        self._texts: list[list[int]] = []  # by request
        self._drafted: list[list[int]] = []
        self._now = 0.0

    def _add_request(self, rate: float | Rate, prompt: int, length: int) -> None:
        """Draft tokens are right by chance. For lookup, the text repeats itself there, and has few
        different tokens elsewhere."""
        chance = rate if callable(rate) else lambda _: rate
        right = [self.dice.random() < chance(place) for place in range(length)]
        text: list[int] = []
        for place, repeats in enumerate(right):
            other = self.dice.randrange(10, 30 if self.lookup else 9000)
            text.append(text[-50] if self.lookup and repeats and place >= 50 else other)
        self.scheduler.add(request(len(self._texts), text[:prompt], 10_000))
        self._texts.append(text)
        self._drafted.append([token if right[at] else 0 for at, token in enumerate(text)])

    def _sample(self, step: PlannedStep, mtp_ms: float) -> Iterator[SampledToken]:
        for row in step.rows:
            end = row.position + row.num_tokens
            for place in range(end - row.num_samples + 1, end + 1):
                ahead = self._drafted[row.request_id][
                    place + 1 : place + 1 + (step.num_mtp_tokens or 0)
                ]
                token = self._texts[row.request_id][place]
                yield SampledToken(
                    row.request_id, place, token, drafts=Drafts(tuple(ahead), mtp_ms)
                )

    def _time(self, step: PlannedStep, *, rolls_back: bool) -> tuple[float, float]:
        """Return the time of a step's decodes, and that of its drafter. Prompts take none."""
        counts = [row.num_tokens - 1 for row in step.rows if row.num_samples]
        if not counts:
            return 0, 0
        [count] = set(counts)
        slowdown = 3 if len(self.draft_lengths) in self.slow_steps else 1
        self.draft_lengths.append(count)
        self.batch_sizes.append(len(counts))
        ms = self.machine.verify_ms(count, len(counts))
        ms += self.machine.rollback if rolls_back else 0
        mtp_ms = (step.num_mtp_tokens or 0) * self.machine.mtp
        return slowdown * ms * self.dice.uniform(0.95, 1.05), slowdown * mtp_ms

    def speedup(self, rate: float | Rate, prompt: int = 100, output: int = 200) -> float:
        """Return the speed of requests that end unexpectedly, relative to plain steps."""
        scheduler = self.scheduler
        for _ in range(self.requests):
            self._add_request(rate, prompt, prompt + self.requests * output + 40)
        limits = StepLimits(speculation=self.timings.speculation, max_draft_tokens=MAX_DRAFT_TOKENS)
        start = self._now
        busy_until = [start] * len(self.shares)
        in_flight: deque[tuple[PlannedStep, float, float]] = deque()
        num_tokens = 0
        has_rejected = False
        while in_flight or num_tokens < self.requests * output:
            while num_tokens < self.requests * output and (step := scheduler.schedule(limits)):
                self.timings.on_step_sent(step.number, step.rows, self._now)
                ms, mtp_ms = self._time(step, rolls_back=has_rejected)
                end = self._now
                for stage, share in enumerate(self.shares):
                    end = busy_until[stage] = max(end, busy_until[stage]) + share * ms
                busy_until[-1] += mtp_ms
                in_flight.append((step, busy_until[-1], mtp_ms))
            step, self._now, mtp_ms = in_flight.popleft()
            results = scheduler.step_done(step.number, self._sample(step, mtp_ms))
            self.timings.on_step_returned(step.number, results, self._now, running=self.requests)
            num_new = sum(len(result.tokens) for result in results)
            has_rejected = 0 < num_new < len(step.tokens)
            num_tokens += num_new
        for number in scheduler.request_ids:
            scheduler.cancel(number)
        rows = cdiv(self.requests, len(self.shares))
        plain_ms = max(self.shares) * self.machine.verify_ms(0, rows) / rows
        return num_tokens * plain_ms / (self._now - start)

    def overall(self, requests: int, rate: float | Rate, **lengths: int) -> float:
        return requests / sum(1 / self.speedup(rate, **lengths) for _ in range(requests))


@pytest.mark.parametrize("rate", [0.0, 0.5, 0.7, bursts])
@pytest.mark.parametrize("machine", [CPU, SLOW_LINKS, RECURRENT])
@pytest.mark.parametrize("lookup", [False, True])
@pytest.mark.slow
def test_speculation_is_at_most_3_percent_slower_than_plain_decoding(
    machine: Machine, rate: float | Rate, lookup: bool
) -> None:
    assert Simulation(machine, lookup=lookup).overall(3, rate) >= 0.97


@pytest.mark.parametrize(("prompt", "output"), [(20, 12), (3000, 40), (3000, 300)])
@pytest.mark.parametrize("machine", [CPU, SLOW_LINKS])
def test_speculation_overhead_is_small_for_long_prompts_or_short_outputs(
    machine: Machine, prompt: int, output: int
) -> None:
    run = Simulation(machine)
    assert run.overall(600 // output, 0.7, prompt=prompt, output=output) >= 0.975


@pytest.mark.parametrize(
    ("machine", "rate", "lookup", "least"),
    [(SLOW_LINKS, 0.7, False, 1.3), (GPU, 0.7, False, 1.5), (SLOW_LINKS, 0.97, True, 2.0)],
)
def test_speculation_speeds_up_decoding_on_gpu_and_slow_links(
    machine: Machine, rate: float, lookup: bool, least: float
) -> None:
    assert Simulation(machine, lookup=lookup).overall(3, rate) >= least


@pytest.mark.parametrize("start", [0, 3, 25, 537])
@pytest.mark.parametrize("length", [10, 17, 300])
@pytest.mark.slow
def test_temporary_slowdown_disables_drafting_for_few_steps(start: int, length: int) -> None:
    run = Simulation(GPU)
    run.slow_steps = range(start, start + length)
    run.speedup(0.8, output=2500)
    assert run.draft_lengths.count(0) < 0.06 * len(run.draft_lengths)


def test_drafting_pauses_at_zero_acceptance_and_resumes_when_it_rises() -> None:
    run = Simulation(GPU)
    assert run.speedup(0.0, output=500) > 0.97
    assert run.speedup(0.9, output=500) > 1.5


def test_drafting_on_cpu_resumes_after_low_acceptance_request() -> None:
    run = Simulation(CPU)
    run.speedup(0.3, output=1000)
    run.speedup(0.85, output=500)
    assert run.draft_lengths[-100:].count(0) < 10


@pytest.mark.slow
@pytest.mark.parametrize(
    "machine",
    [replace(GPU, each=30), replace(GPU, any=80), replace(GPU, mtp=40)],
    ids=["each-token", "any-draft", "drafter"],
)
def test_drafting_pauses_while_measured_cost_exceeds_prediction(machine: Machine) -> None:
    run = Simulation(machine, predicted=GPU)
    assert run.speedup(0.7, output=2000) > 0.9
    run.machine = GPU
    assert run.speedup(0.7, output=500) > 1.4


def test_costly_drafting_is_paused_despite_slow_warmup_steps() -> None:
    run = Simulation(replace(GPU, each=30), predicted=GPU)
    run.slow_steps = range(4)
    run.speedup(0.7, output=150)
    assert run.speedup(0.7, output=500) > 0.9


def test_a_slow_host_makes_drafts_longer() -> None:
    card = Machine(plain=0.004, any=0, each=0.0006, mtp=0.0006)

    def usual_length(machine: Machine) -> int:
        run = Simulation(machine, predicted=card)
        run.speedup(0.7, output=600)
        return mode(run.draft_lengths)

    assert usual_length(card) < usual_length(replace(card, plain=0.008)) == MAX_MTP_TOKENS


@pytest.mark.parametrize(
    ("drafted", "expected"),
    [((21, 22, 23), list(range(21, 29))), ((21, 99, 23), [21, 99, 23])],
    ids=["agrees", "differs"],
)
def test_prompt_lookup_extends_mtp_draft_only_if_they_agree(
    drafted: tuple[int, ...], expected: list[int]
) -> None:
    # A hybrid on llama.cpp with room for only one request drafts, too.
    config = scheduler_config(
        kv_tokens=1024, has_mtp=True, state_blocks=1, batch=512, max_requests=1
    )
    scheduler = Scheduler(config)
    scheduler.add(request(1, [*range(10, 40), 18, 19], 100))
    limits = StepLimits(max_draft_tokens=8)
    sample = SampledToken(1, 32, 20, drafts=Drafts(drafted, 0))
    while (step := scheduler.schedule(limits)) and step.rows[0].position < 32:
        scheduler.step_done(step.number, [sample])
    assert step is not None
    assert step.tokens == [20, *expected]


@pytest.mark.parametrize(
    ("requests", "shares", "rows"),
    [
        (2, (1.0,), 2),
        (8, (1.0,), 8),
        (2, (0.3, 0.7), 2),
        (2, (0.55, 0.45), 1),
        (4, (0.5, 0.5), 4),
    ],
    ids=["two", "eight", "uneven-stages", "even-stages", "more-than-stages"],
)
def test_speculation_speeds_up_concurrent_requests(
    requests: int, shares: tuple[float, ...], rows: int
) -> None:
    run = Simulation(replace(GPU, any=0, each=1.5, mtp=1), requests=requests, shares=shares)
    assert run.speedup(0.8) > 1.4
    assert mode(run.batch_sizes) == rows


@pytest.mark.parametrize("requests", [2, 4])
@pytest.mark.parametrize("shares", [(1.0,), (0.4, 0.6)], ids=["whole", "split"])
@pytest.mark.parametrize(
    ("machine", "min_speed"),
    [(replace(GPU, batch=70), 0.95), (replace(GPU, batch=120), 0.95), (replace(GPU, each=30), 0.9)],
    ids=["a-little", "much", "a-pass-for-each-token"],
)
@pytest.mark.slow
def test_batched_drafting_pauses_while_slower_than_plain_decoding(
    machine: Machine, min_speed: float, shares: tuple[float, ...], requests: int
) -> None:
    run = Simulation(machine, predicted=GPU, requests=requests, shares=shares)
    assert run.overall(3, 0.75, output=250) > min_speed
    run.machine = GPU
    assert run.speedup(0.75, output=500) > 1.4


def test_single_request_still_drafts_while_batched_drafting_is_paused() -> None:
    run = Simulation(replace(GPU, batch=120), requests=2)
    run.speedup(0.75)
    run.requests = 1
    assert run.speedup(0.75) > 1.5


def test_uneven_batch_sizes_do_not_pause_drafting() -> None:
    run = Simulation(replace(GPU, any=0, each=1.5, mtp=1), requests=7, shares=(0.3, 0.3, 0.4))
    assert run.speedup(0.8) > 1.15
    assert run.draft_lengths.count(0) < 20
