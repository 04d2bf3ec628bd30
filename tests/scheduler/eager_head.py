"""A head for tests of steps that are sent ahead."""

from collections import Counter, deque

from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import PLACEHOLDER
from tests.scheduler.configs import scheduler_config
from tests.scheduler.pipeline import (
    EOS,
    FillingPipeline,
    LimitedScheduler,
    Oracle,
    SharingPipeline,
    request,
)


class Head:
    """Keeps as many steps in flight as it may, and resubmits what a failure has ended."""

    def __init__(self, *, runs_ahead=True, blocks=64, **config):
        config = scheduler_config(
            kv_tokens=blocks * BLOCK_TOKENS, shares_blocks=True, runs_ahead=runs_ahead, **config
        )
        self.scheduler = LimitedScheduler(config, Oracle)
        self.pipeline = FillingPipeline(SharingPipeline(blocks))
        self.in_flight = deque()
        self.prompts, self.outputs, self.finishes = {}, {}, {}
        self.counts = Counter()

    def add(self, number, tokens, max_new, ends_after=None, **more):
        self.prompts[number], self.outputs[number] = list(tokens), []
        if ends_after is not None:
            self.pipeline.ends[number] = len(tokens) + ends_after
        self.scheduler.add(request(number, tokens, max_new, eos=frozenset({EOS}), **more))

    def send(self):
        while step := self.scheduler.schedule():
            self.in_flight.append((step, self.pipeline.run(step)))
            self.counts["ahead"] += PLACEHOLDER in step.tokens
            self.counts["drafts"] += any(row.num_samples > 1 for row in step.rows)
            self.counts["announced"] += len(step.new_requests)

    def turn(self):
        self.send()
        step, sampled = self.in_flight.popleft()
        for result in self.scheduler.step_done(step.number, sampled, seconds=1.0):
            self.outputs[result.request_id] += result.tokens
            if result.finish:
                self.finishes[result.request_id] = result.finish

    def fail(self):
        """The oldest step fails through nobody's fault, and the engine refuses the next."""
        self.send()
        while self.in_flight and self.in_flight[0][0].rows:
            step, _ = self.in_flight.popleft()
            lost = [row.request_id for row in step.rows]
            assert not self.scheduler.step_failed(step.number, lost)
