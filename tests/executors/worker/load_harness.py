"""Engines and requests for tests under load, and the answer that each request gets alone."""

import itertools
import operator
import queue
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from pxd.executors.backends import Backend
from pxd.executors.protocol import LoadSpec
from pxd.executors.worker.engine import Engine
from pxd.request_options import SamplingParams
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.requests import EngineRequest
from pxd.scheduler.scheduler import Scheduler
from pxd.wire import CopyDone, OffloadedBlocks, SampledToken
from tests.executors.steps import sampled_tokens, wire_step
from tests.scheduler.configs import scheduler_config
from tests.support.tiny_models import VOCABULARY

LAYERS = 6
REQUESTS = 20


class Engines:
    """Stages in order; hidden states travel as bytes. `copied` has (stage, report) of copies."""

    def __init__(self, path: Path, cuts: Sequence[int], kind: str = "mlx", **options: Any) -> None:
        self.stages: list[Engine] = []
        self.copied: queue.SimpleQueue[tuple[int, CopyDone | OffloadedBlocks]] = queue.SimpleQueue()
        for start, end in itertools.pairwise([0, *cuts, LAYERS]):
            number = len(self.stages)
            backend = Backend(kind)
            self.stages.append(backend.engine(lambda word, n=number: self.copied.put((n, word))))
            spec = LoadSpec(path=str(path), start=start, end=end, **options)
            self.info = self.stages[-1].load(spec, lambda _: None)
        self.session = 0

    def run(self, planned: PlannedStep) -> list[SampledToken]:
        step, body = wire_step(planned, self.session)
        output: Any = ()
        for stage in self.stages:
            output = stage.step(step, body)
            if stage is not self.stages[-1]:
                tensor, body = output
                body = bytes(body)
                step = msgspec.structs.replace(step, tensor=tensor)
        return sampled_tokens(planned, output)


def make_requests(rng: random.Random) -> list[EngineRequest]:
    families = [[rng.randrange(VOCABULARY) for _ in range(200)] for _ in range(3)]
    requests = []
    for number in range(REQUESTS):
        shared = rng.choice(families)[: rng.choice([0, 64, 100, 128, 200])]
        own = [rng.randrange(VOCABULARY) for _ in range(rng.randint(1, 80))]
        sampling = SamplingParams(
            temperature=rng.choice([0.0, 0.8]),
            top_p=0.95,
            seed=number,
            repetition_penalty=rng.choice([1.0, 1.0, 1.3]),
            frequency_penalty=rng.choice([0.0, 0.0, 0.5]),
        )
        requests.append(
            EngineRequest(
                request_id=number,
                tokens=shared + own,
                max_new=rng.randint(1, 24),
                sampling=sampling,
            )
        )
    return requests


def answer_alone(engines: Engines, request: EngineRequest) -> list[int]:
    engines.session += 1
    scheduler = Scheduler(scheduler_config(kv_tokens=4096))
    scheduler.add(request)
    tokens: list[int] = []
    while (step := scheduler.schedule()) is not None:
        for result in scheduler.step_done(step.number, engines.run(step)):
            tokens += result.tokens
    return tokens


class Knowing:
    """Knows all answers, and errs now and then."""

    def __init__(self, texts: Sequence[Sequence[int]], dice: random.Random) -> None:
        self.texts, self.dice = texts, dice
        self.num_draft_tokens = self.right = 0

    def propose(self, tokens: Sequence[int], most: int) -> list[int]:
        known = len(tokens)
        (text,) = [text for text in self.texts if list(text[:known]) == list(tokens)]
        draft_tokens = list(text[known : known + self.dice.randint(0, most)])
        if draft_tokens and self.dice.random() < 0.5:
            draft_tokens[self.dice.randrange(len(draft_tokens))] = self.dice.randrange(VOCABULARY)
        self.num_draft_tokens += len(draft_tokens)
        self.right += sum(map(operator.eq, draft_tokens, text[known:]))
        return draft_tokens
