"""Engines in one process, behind the real head and stages, with several steps in flight."""

import itertools
import math
import queue
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, get_args
from unittest.mock import patch

from msgspec.structs import replace

from pxd.executors.protocol import LoadSpec, StageInfo
from pxd.models.image_inputs import ImageInputs
from pxd.pipeline.stage_state import Route, StageState
from pxd.request_options import SamplingParams
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.capabilities import Capabilities, lowest_limit
from pxd.scheduler.image_cache import ImageJob
from pxd.scheduler.prompt_lookup import PromptLookup
from pxd.scheduler.requests import EngineRequest
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import OffloadMode, StepLimits
from pxd.scheduler.speculation_policy import SpeculationPolicy
from pxd.wire import Drafted, ImageSpan, Nack, NackCode, Sampled, Step
from pxd.worker.backend import Backend
from pxd.worker.engine import Engine
from pxd.worker.replies import draft_after_reply
from tests.pipeline.driven_head import Answer, DrivenHead
from tests.scheduler.configs import scheduler_config
from tests.support.arithmetic import answer_step

TIMEOUT_S = 60
GREEDY = SamplingParams(temperature=0, logprobs=20)


class Proposer:
    """Proposes the continuation of `text`, but gets every third token wrong."""

    def __init__(self, text: Sequence[int]) -> None:
        self._text = text

    def propose(self, tokens: Sequence[int], max_tokens: int) -> list[int]:
        ahead = list(enumerate(self._text))[len(tokens) : len(tokens) + max_tokens]
        return [token ^ (position % 3 == 0) for position, token in ahead]


class ScheduledPipeline:
    """`steps` are all that the current session has run."""

    def __init__(self, engines: Sequence[Engine], infos: Sequence[StageInfo]) -> None:
        self.engines, self.infos = engines, infos
        self.reports: queue.SimpleQueue[tuple[int, Any]] = queue.SimpleQueue()
        self._numbers = itertools.count(100)

    @classmethod
    def load(
        cls, path: Path, bounds: Sequence[int], kinds: Sequence[str] = ("mlx",), **spec: Any
    ) -> "ScheduledPipeline":
        """Load a stage between each two `bounds`, of `kinds` by turns."""
        engines: list[Engine] = []
        infos: list[StageInfo] = []
        pipeline = cls(engines, infos)
        for index, (start, end) in enumerate(itertools.pairwise(bounds)):
            engines.append(
                Backend(kinds[index % len(kinds)]).engine(partial(pipeline.report, index))
            )
            whole = LoadSpec(path=str(path), start=start, end=end, **{"kv_bytes": 1 << 26} | spec)
            infos.append(engines[-1].load(whole, lambda _: None))
        return pipeline

    def report(self, stage: int, report: Any) -> None:
        self.reports.put((stage, report))

    @property
    def state_blocks(self) -> int:
        return max(info.capabilities.state_blocks for info in self.infos)

    def start(self, proposer: Callable[[], Any] = PromptLookup, **config: Any) -> None:
        """Begin a session. `config` overrides what the stages offer."""
        capabilities = Capabilities.combine([info.capabilities for info in self.infos])
        stages, kv_tokens = len(self.engines), min(1 << 16, capabilities.kv_tokens)
        config = {"kv_tokens": kv_tokens, "max_in_flight": stages, "stages": stages} | config
        self.scheduler = Scheduler(scheduler_config(capabilities, **config), proposer)
        self.session = next(self._numbers)
        self.limits = StepLimits()
        self.head = DrivenHead(self.scheduler, lambda _: self.limits, session=self.session)
        route = Route("p", "head", "next")
        self._stages = [StageState("m", route, lambda nack, _: nack.reason) for _ in self.engines]
        self.steps: list[PlannedStep] = []
        self._drafted: list[Drafted] = []
        self.turn()
        while self.scheduler.kv_cache.offload.is_awaiting_slot_reports:
            self._take_report()

    def resize(self, tokens: int) -> bool:
        """Give each stage a budget for so many tokens. Returns whether all keep to it already."""
        sizes = [e.resize(e.runner.kv_cache.spec.sizes.bytes_for(tokens)) for e in self.engines]
        before = self.scheduler.config.capabilities
        offered = replace(
            before,
            kv_tokens=min(size.kv_tokens for size in sizes),
            max_requests=lowest_limit(size.max_requests for size in sizes),
            step_tokens=lowest_limit(size.step_tokens for size in sizes),
        )
        if offered != before:
            self.head.resize(offered, self.head.now)
        return not any(size.shrinking for size in sizes)

    # Tests' conversations are as short as side requests, but have to be offloaded.
    @patch("pxd.scheduler.checkpoint_policy.CheckpointPolicy.may_use_disk", lambda *_: True)
    @patch("pxd.scheduler.checkpoint_policy.WRITE_PRICE", 0)
    def run(
        self,
        prompts: Sequence[Sequence[int]],
        count: int,
        *,
        drafts: int = 0,
        sampling: SamplingParams = GREEDY,
        stores: OffloadMode = "all",
        after_step: Callable[[], object] = lambda: None,
        images: Sequence[Sequence[tuple[ImageSpan, ImageInputs]]] = (),
        tenants: Sequence[str] = ("",),
        arrivals: Sequence[int] = (),
        policy: SpeculationPolicy | None = None,
        may_fail: bool = False,
        **request: Any,
    ) -> list[Answer]:
        """Generate for all prompts at once, until the scheduler has nothing to do.
        `images` has those of the first prompts. The prompts take turns among the `tenants`.
        The first prompts wait for as many steps as `arrivals` says, or until all else is done.
        With `may_fail`, a rejected step only ends its requests."""
        numbers = [next(self._numbers) for _ in prompts]
        self._images = dict(zip(numbers, images, strict=False))
        due: list[tuple[int, EngineRequest]] = []
        for number, tokens, delay in itertools.zip_longest(numbers, prompts, arrivals, fillvalue=0):
            request["images"] = tuple(span for span, _ in self._images.get(number, ()))
            request["tenant"] = tenants[number % len(tenants)]
            added = EngineRequest(
                request_id=number, tokens=tokens, max_new=count, sampling=sampling, **request
            )
            due.append((len(self.steps) + delay, added))
        due.sort(key=lambda arrival: arrival[0])
        self.limits = StepLimits(max_draft_tokens=drafts, stores=stores, speculation=policy)
        while True:
            while due and (due[0][0] <= len(self.steps) or not self.head.requests):
                self.head.add(due.pop(0)[1])
            num_steps = len(self.steps)
            if not self.turn(may_fail=may_fail):
                break
            if len(self.steps) > num_steps:
                after_step()
        self.settle()
        answers = [self.head.answers[number] for number in numbers]
        codes = {answer.failure.code for answer in answers if answer.failure}
        assert codes <= set(get_args(NackCode) if may_fail else ()), answers
        return answers

    def turn(self, *, send: bool = True, may_fail: bool = False) -> bool:
        """Let the head `send` its steps. Then run the oldest, or else encode an image, or else wait
        for a copy or a timer. Returns False if there is nothing to do."""
        head = self.head
        head.max_in_flight = math.inf if send else 0
        head.advance()
        if self._drafted:  # They come after the head has planned the next step.
            head.advance(self._drafted.pop(), len(self.engines) - 1)
        head.max_in_flight = 0  # The test may act before the next step is planned.
        if head.sent:
            outcome = self._run_step(*head.sent.popleft())
            assert may_fail or isinstance(outcome, Sampled), outcome
            head.advance(outcome)
        elif image := head.next_image():
            job, _ = image
            size = self._encode(job, self._images[job.request.request_id][job.index][1])
            head.on_image_done(job, size, head.now)
        elif self.scheduler.kv_cache.offload.oldest_event is not None:
            self._take_report()
        elif head.requests and head.now < self.scheduler.isolation.next_deadline < math.inf:
            head.now = self.scheduler.isolation.next_deadline  # Suspects wait for their turn.
        else:
            return False
        return True

    def settle(self) -> None:
        """Run all requests to their end."""
        while self.turn():
            pass
        cache = self.scheduler.kv_cache
        assert not self.head.requests, "the scheduler is stuck"
        if not cache.offload.is_copying:  # A failed step's copy waits for the next one.
            assert cache.pool.num_used == cache.checkpoint_pool.num_used == 0, "blocks have leaked"

    def _run_step(self, planned: PlannedStep, frame: Any, body: Any) -> Sampled | Nack:
        self.steps.append(planned)
        for stage, engine in zip(self._stages, self.engines, strict=True):
            assert stage.receive(frame, 0)
            stage.on_result(answer_step(engine, frame, body), 0)
            self._drafted += filter(None, [draft_after_reply(engine, frame)])
            stage.on_engine_healthy(0)
            _, frame, body = stage.next_frame()
            if not isinstance(frame, Step):
                break
        return frame

    def _encode(self, job: ImageJob, inputs: ImageInputs) -> int:
        first: Any = self.engines[0]
        first.encoded_images[job.key] = embeddings = first.runner.config.encode_image(inputs)
        return embeddings.nbytes

    def _take_report(self) -> None:
        stage, report = self.reports.get(timeout=TIMEOUT_S)
        self.head.advance(report, stage)
