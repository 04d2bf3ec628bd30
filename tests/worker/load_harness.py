"""Engines and requests for tests under load, and the answer that each request gets alone."""

import operator
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from pxd.request_options import SamplingParams
from pxd.scheduler.requests import EngineRequest
from pxd.scheduler.scheduler_config import StepLimits
from pxd.wire import MAX_DRAFT_TOKENS
from tests.backends.scheduled import ScheduledPipeline
from tests.support.tiny_models import VOCABULARY

LAYERS = 6
REQUESTS = 20


def load(path: Path, cuts: Sequence[int], kind: str = "mlx", **spec: Any) -> ScheduledPipeline:
    return ScheduledPipeline.load(path, (0, *cuts, LAYERS), (kind,), **spec)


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


def serve(
    pipeline: ScheduledPipeline,
    requests: Sequence[EngineRequest],
    proposer: Any = None,
    **config: Any,
) -> dict[int, list[int]]:
    """Return the outputs of requests that arrive together, in a new session."""
    pipeline.start(lambda: proposer, **config)
    pipeline.limits = StepLimits(max_draft_tokens=MAX_DRAFT_TOKENS if proposer else 0)
    for request in requests:
        pipeline.head.add(request)
    pipeline.settle()
    return {each.request_id: pipeline.head.answers[each.request_id].tokens for each in requests}


def answer_alone(path: Path, requests: Sequence[EngineRequest]) -> dict[int, list[int]]:
    """Return what each request gets alone, from the model in one piece."""
    whole = load(path, ())
    return {each.request_id: serve(whole, [each])[each.request_id] for each in requests}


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
