"""The real head on a model of one stage, for tests of steps that are sent ahead."""

from collections import Counter, deque

from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import PLACEHOLDER
from tests.pipeline.driven_head import DrivenHead
from tests.scheduler.configs import scheduler_config
from tests.scheduler.pipeline import (
    EOS,
    FillingPipeline,
    LimitedScheduler,
    Oracle,
    SharingPipeline,
    request,
)


class Head(DrivenHead):
    """Each step takes a second."""

    def __init__(self, *, runs_ahead=True, blocks=64, **config):
        config = scheduler_config(
            kv_tokens=blocks * BLOCK_TOKENS, shares_blocks=True, runs_ahead=runs_ahead, **config
        )
        super().__init__(LimitedScheduler(config, Oracle), lambda _: self.scheduler.limits)
        self.pipeline = FillingPipeline(SharingPipeline(blocks))
        self.in_flight = deque()
        self.prompts = {}
        self.counts = Counter()
        self.begin()

    def ask(self, number, tokens, max_new, ends_after=None, **more):
        self.prompts[number] = list(tokens)
        if ends_after is not None:
            self.pipeline.ends[number] = len(tokens) + ends_after
        self.add(request(number, tokens, max_new, eos=frozenset({EOS}), **more))

    def send(self):
        self.advance()
        while self.sent:
            step, frame, _ = self.sent.popleft()
            self.in_flight.append((frame, self.pipeline.run(step)))
            self.counts["ahead"] += PLACEHOLDER in step.tokens
            self.counts["drafts"] += any(row.num_samples > 1 for row in step.rows)
            self.counts["announced"] += len(step.new_requests)

    def turn(self):
        self.send()
        frame, sampled = self.in_flight.popleft()
        self.now += 1
        self.complete(frame.step, sampled)

    def fail_steps(self):
        """The oldest step fails through nobody's fault, and the engine refuses the next."""
        self.send()
        while self.in_flight and self.in_flight[0][0].rows:
            frame, _ = self.in_flight.popleft()
            assert not self.fail(frame, [row.request_id for row in frame.rows], has_culprits=False)
