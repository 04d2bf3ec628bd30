"""A Hypothesis state machine that checks the scheduler's invariants."""

from collections import Counter, deque

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from msgspec.structs import replace

from pxd.bounds import BACKGROUND_PRIORITY
from pxd.request_options import Generate, SamplingParams, Score
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.chunk_size import PassCost
from pxd.scheduler.scheduler import NeverFits
from pxd.scheduler.scheduler_config import SchedulerConfig
from pxd.scheduler.waiting_queue import QueueFull
from pxd.wire import MAX_DRAFT_TOKENS, CacheLimits, ImageSpan, SampledToken
from tests.scheduler.configs import scheduler_config
from tests.scheduler.failed_steps import fail_step
from tests.scheduler.pipeline import (
    EOS,
    FillingPipeline,
    LimitedScheduler,
    Oracle,
    Pipeline,
    SharingPipeline,
    VisionStage,
    answer,
    image,
    request,
    score,
    seen,
)

MAX_WAITING = 12
IMAGES = ((10, 30), (41, 40), (81, 47), (150, 40))
"""The start and the tokens of those that a prompt has if it is long enough."""


class SchedulerMachine(RuleBasedStateMachine):
    """Stages run steps in order; results come back in order, some late."""

    @initialize(
        blocks=st.integers(4, 24),
        in_flight=st.integers(1, 4),
        chunk=st.sampled_from([1, 7, 64, 512]),
        budget=st.sampled_from([3, 64, 700]),
        running=st.integers(1, 6),
        prefix_cache=st.booleans(),
        shares=st.booleans(),
        batch=st.sampled_from([0, 512]),
        runs_ahead=st.booleans(),
    )
    def begin(
        self, blocks, in_flight, chunk, budget, running, prefix_cache, shares, batch, runs_ahead
    ) -> None:
        config = scheduler_config(
            kv_tokens=blocks * BLOCK_TOKENS,
            max_in_flight=in_flight,
            prefill_chunk=chunk,
            step_tokens=budget,
            max_running=running,
            prefix_cache=prefix_cache,
            shares_blocks=shares,
            batch=batch,
            runs_ahead=runs_ahead,
            # Attention is so dear that, with a `batch`, chunks run apart from enough decodes.
            pass_cost=PassCost(doubling_context=64),
        )
        pipeline = SharingPipeline(blocks) if shares else Pipeline(capacity=blocks)
        self.begin_with(config, FillingPipeline(pipeline))

    def begin_with(self, config: SchedulerConfig, pipeline) -> None:
        # With these stages and links, more prefill chunks than `max_in_flight` are in flight.
        limited = replace(
            config,
            stages=max(config.stages, config.max_in_flight),
            pass_cost=config.pass_cost._replace(link=1),
            max_waiting=MAX_WAITING,
            image_cache_bytes=60,
        )
        self.scheduler = LimitedScheduler(limited, Oracle)
        self.vision = VisionStage(self.scheduler)
        self.pipeline = pipeline
        self.flying: deque[tuple[int, list[SampledToken]]] = deque()
        self.members: dict[int, set[int]] = {}
        self.doomed: set[int] = set()
        self.prompts: dict[int, tuple[list[int], int, int | None]] = {}
        self.answers: dict[int, list[int]] = {}
        self.given: dict[int, tuple[int, ...]] = {}
        self.ended: dict[int, str] = {}
        self.now = 0.0
        self.largest = config
        self.capacities: dict[int, set[int]] = {}  # those that each request has seen
        self.limits = CacheLimits(config.capabilities.kv_tokens // BLOCK_TOKENS, config.max_running)

    @rule(
        family=st.integers(0, 2),
        shared=st.sampled_from([0, 64, 65, 128, 200]),
        own=st.integers(1, 90),
        new=st.integers(1, 70),
        eos=st.none() | st.integers(0, 40),
        priority=st.sampled_from([0, 1, 2, BACKGROUND_PRIORITY]),
        tenant=st.sampled_from(["a", "b"]),
        timeout=st.none() | st.integers(1, 30),
        scored=st.booleans(),
        contents=st.lists(st.integers(0, 2), max_size=len(IMAGES)),
    )
    def somebody_asks(
        self, family, shared, own, new, eos, priority, tenant, timeout, scored, contents
    ) -> None:
        number = len(self.prompts)
        tokens = [family * 1000 + i for i in range(shared)] + [number + 5000] * own
        given = tuple(tokens[1:]) if scored else ()
        images = tuple(
            image(start, count, content, bidirectional=family == 1)
            for (start, count), content in zip(IMAGES, contents, strict=False)
            if start + count < len(tokens) - len(given)
        )
        asked = request(
            number,
            tokens[: len(tokens) - len(given)],
            new + len(given),
            sampling=SamplingParams(temperature=0, logprobs=0 if scored else None),
            task=Score(given) if scored else Generate(),
            eos=frozenset({EOS}),
            priority=priority,
            tenant=tenant,
            images=images,
            deadline=float("inf") if timeout is None else self.now + timeout,
        )
        num_foreground = self.scheduler.num_foreground_waiting
        num_background = self.scheduler.num_waiting - num_foreground
        full = (
            num_background if priority == BACKGROUND_PRIORITY else num_foreground
        ) >= MAX_WAITING
        never = len(tokens) >= self.scheduler.config.capabilities.kv_tokens
        self.capacities[number] = {self.scheduler.config.capabilities.kv_tokens}
        try:
            self.scheduler.add(asked)
        except NeverFits:
            assert never
        except QueueFull:
            assert full
        else:
            assert not never
            assert not full
            stops = eos is not None and eos < new
            self.prompts[number] = seen(tokens, images), new, eos if stops else None
            self.answers[number] = []
            self.given[number] = given
            if stops:
                self.pipeline.ends[number] = len(tokens) + eos
            return
        self.prompts[number] = [], 0, None
        self.ended[number] = "refused"

    @rule(fewer_blocks=st.integers(0, 12), running=st.integers(1, 6))
    def the_plan_changes(self, fewer_blocks: int, running: int) -> None:
        kv_tokens = max(
            self.largest.capabilities.kv_tokens - fewer_blocks * BLOCK_TOKENS, 2 * BLOCK_TOKENS
        )
        for number in self.scheduler.request_ids:
            self.capacities[number].add(kv_tokens)
        before = self.scheduler.config.capabilities
        resized = replace(before, kv_tokens=kv_tokens, max_requests=running)
        for number in self.scheduler.resize(resized):
            answered = self.answers[number][len(self.given[number]) :]
            assert len(self.prompts[number][0]) + len(answered) >= kv_tokens
            self.ended[number] = "too long"

    def check_limits(self, step: PlannedStep) -> None:
        assert step.cache_limits is not None
        self.limits = step.cache_limits
        named = [*step.new_blocks, *filter(None, (step.store, step.load))]
        used = [block for each in named for block in each.blocks]
        used += (block for new in step.new_requests for block in new.hits)
        used += (block for each in self.scheduler._running.values() for block in each.blocks)
        assert max(used, default=0) < self.limits.num_blocks
        assert self.scheduler.num_running <= self.limits.max_running

    @rule(is_slow=st.booleans())
    def speed_changes(self, is_slow: bool) -> None:
        self.scheduler.limit(work_budget=8 if is_slow else float("inf"))

    @rule(most=st.sampled_from([0, 1, 4, MAX_DRAFT_TOKENS]))
    def speculation_changes(self, most: int) -> None:
        self.scheduler.limit(max_draft_tokens=most)

    @precondition(lambda self: self.flying)
    @rule(count=st.integers(1, 3))
    def results_return(self, count: int) -> None:
        for _ in range(min(count, len(self.flying))):
            number, sampled = self.flying.popleft()
            if number in self.doomed:
                assert self.scheduler.step_failed(number) == []
                continue
            for result in self.scheduler.step_done(number, sampled, seconds=1.0):
                assert result.request_id not in self.ended
                earlier = self.answers[result.request_id]
                if self.given[result.request_id]:
                    known = [self.prompts[result.request_id][0][0], *earlier, *result.tokens]
                    ends = range(len(earlier) + 2, len(known) + 1)
                    assert [*result.logprobs] == [score(known[:end]) for end in ends]
                earlier += result.tokens
                if result.finish:
                    self.ended[result.request_id] = result.finish

    @rule(count=st.integers(1, 6))
    def steps_are_sent(self, count: int) -> None:
        for _ in range(count):
            step = self.scheduler.schedule()
            if step is None:
                break
            # One bidirectional image may exceed the budget.
            has_any = any(span.bidirectional for spans in self.spans(step) for span in spans)
            assert len(step.tokens) <= self.scheduler.config.step_tokens + 47 * has_any
            self.check_limits(step)
            self.members[step.number] = {row.request_id for row in step.rows}
            self.flying.append((step.number, self.pipeline.run(self.vision.merge(step))))
            # Only a prefill chunk in flight makes room for more steps; see `pipeline_depth.py`.
            *earlier, _ = self.scheduler._in_flight.values()
            if step.is_ahead:
                assert len(earlier) == 1
            elif not any(sent.prompt_work for sent in earlier):
                same_window = [sent for sent in earlier if sent.is_apart == step.is_apart]
                assert len(same_window) < self.scheduler.config.max_in_flight
        self.vision.begin()

    def spans(self, step: PlannedStep) -> list[tuple[ImageSpan, ...]]:
        return [self.scheduler._running[row.request_id].images for row in step.rows]

    @precondition(lambda self: self.vision.job)
    @rule(fails=st.sampled_from([False, False, False, True]))
    def the_encoder_ends(self, fails: bool) -> None:
        job = self.vision.job
        if fails:
            self.vision.job = None
            self.scheduler.image_cache.abort_job()
            if self.scheduler.cancel(job.request.request_id):
                self.ended[job.request.request_id] = "failed"
        self.vision.finish()

    @precondition(lambda self: self.prompts)
    @rule(which=st.integers(0, 1000))
    def somebody_leaves(self, which: int) -> None:
        number = which % len(self.prompts)
        if self.scheduler.cancel(number):
            assert number not in self.ended
            self.ended[number] = "cancelled"
        else:
            assert number in self.ended

    @rule(seconds=st.integers(1, 10))
    def time_passes(self, seconds: int) -> None:
        self.now += seconds
        for number in self.scheduler.expire(self.now):
            assert number not in self.ended
            self.ended[number] = "deadline"

    @precondition(lambda self: self.flying)
    @rule(which=st.integers(0, 3))
    def a_stage_has_no_memory(self, which: int) -> None:
        """It forgets the step's requests, and so it refuses later steps with them, whose others
        have gaps then. All of them begin again, unless there was next to nothing to do."""
        place = which % len(self.flying)
        number, _ = self.flying[place]
        if number in self.doomed or not self.scheduler.survives_loss_of(number):
            return
        del self.flying[place]
        ended = fail_step(self.scheduler, number, out_of_memory=True)
        for lost in ended:
            assert lost not in self.ended
            self.ended[lost] = "failed"
        unknown = self.members[number] - set(ended)
        for later in [later for later, _ in self.flying if later > number]:
            if self.members[later] & unknown:
                self.doomed.add(later)
                unknown |= self.members[later]

    @precondition(lambda self: self.flying)
    @rule()
    def the_last_step_fails(self) -> None:
        """The stage has forgotten its requests, and what they held is worth nothing."""
        if not self.scheduler.survives_loss_of(self.flying[-1][0]):
            return
        number, _ = self.flying.pop()
        for lost in fail_step(self.scheduler, number):
            assert lost not in self.ended
            self.ended[lost] = "failed"

    @invariant()
    def nothing_is_lost(self) -> None:
        if not hasattr(self, "scheduler"):
            return
        here = self.scheduler.request_ids
        assert len(here) == len(set(here))
        assert set(here) == self.prompts.keys() - self.ended.keys()
        pool = self.scheduler.kv_cache.pool
        assert pool.num_free + pool.num_used == pool.capacity
        queue = self.scheduler._waiting.sequences  # Preempted requests are never turned away.
        num_new = Counter(seq.is_background for seq in queue if not seq.num_preemptions)
        assert max(num_new.values(), default=0) <= MAX_WAITING

    def something_happens(self) -> bool:
        if self.flying:
            self.results_return(1)
            return True
        return False

    def teardown(self) -> None:
        if not hasattr(self, "scheduler"):
            return
        for _ in range(20_000):
            self.steps_are_sent(8)
            if not (self.something_happens() or self.vision.finish()):
                break
        assert not self.scheduler.request_ids, "somebody starves"
        assert self.scheduler.kv_cache.pool.num_used == 0
        assert not self.scheduler.kv_cache.pool.excess_blocks
        config = self.scheduler.config
        assert self.limits == CacheLimits(
            config.capabilities.kv_tokens // BLOCK_TOKENS, config.max_running
        )
        for number, (tokens, new, eos) in self.prompts.items():
            how, got = self.ended[number], self.answers.get(number, [])
            expected = answer(tokens, new if eos is None else eos) if tokens else []
            expected = [*self.given.get(number, ()), *expected]
            length = len(tokens) + len(got) - len(self.given.get(number, ()))
            if how == "length" and length in self.capacities[number]:
                assert got == expected[: len(got)]
            elif how in ("stop", "length"):
                assert got == expected
                assert how == ("length" if eos is None else "stop")
            else:
                assert got == expected[: len(got)]


SchedulerMachine.TestCase.settings = settings(stateful_step_count=40)
