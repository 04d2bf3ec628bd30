"""The head's scheduler over real engines, under load: everybody gets what it would get alone.

The model is float32 with random weights, so that no two logits are near enough for the order of
additions to matter.
"""

import random
from collections import deque
from pathlib import Path

import pytest

from pxd.executors.client.executor_choice import installed_kinds
from pxd.scheduler.requests import EngineRequest
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import StepLimits
from pxd.wire import SampledToken
from tests.executors.worker.load_harness import (
    REQUESTS,
    Engines,
    Knowing,
    answer_alone,
    make_requests,
)
from tests.scheduler.configs import scheduler_config
from tests.support.markers import extended_except
from tests.support.tiny_models import make_tiny_model


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("models") / "qwen3"
    return make_tiny_model("qwen3", directory, dtype="float32")


@pytest.fixture(scope="module")
def requests() -> list[EngineRequest]:
    return make_requests(random.Random(64))


@pytest.fixture(scope="module")
def alone(model: Path, requests: list[EngineRequest]) -> list[list[int]]:
    """What each gets alone, from the model in one piece."""
    engines = Engines(model, ())
    return [answer_alone(engines, request) for request in requests]


CASES = [
    ("mlx", (), 512, 40, 0),
    ("mlx", (2,), 5, 12, 0),
    ("mlx", (2, 4), 37, 12, 0),
    ("mlx", (), 64, 10, 16),
    ("mlx", (2, 4), 37, 10, 16),
    # Against what MLX gives alone: kinds agree, too.
    ("torch", (3,), 64, 12, 0),
    ("torch", (), 37, 10, 16),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "cuts", "chunk", "blocks", "draft_tokens"),
    extended_except(
        (case for case in CASES if case[0] in installed_kinds()),
        ("mlx", (2, 4), 37, 10, 16),
        ("torch", (), 37, 10, 16),
    ),
)
def test_concurrent_requests_match_their_solo_outputs(
    model: Path,
    requests: list[EngineRequest],
    alone: list[list[int]],
    kind: str,
    cuts: tuple[int, ...],
    chunk: int,
    blocks: int,
    draft_tokens: int,
) -> None:
    rng = random.Random(blocks + chunk)
    engines = Engines(model, cuts, kind)
    wanted = alone[:]
    texts = [[*r.tokens, *a] for r, a in zip(requests, alone, strict=True)]
    knowing = Knowing(texts, random.Random(chunk))
    scheduler = Scheduler(
        scheduler_config(
            kv_tokens=blocks * 64,
            max_in_flight=6 if draft_tokens else len(cuts) + 1,
            max_running=8 if draft_tokens else 16,
            prefill_chunk=chunk,
            step_tokens=max(chunk, 16),
            shares_blocks=engines.info.capabilities.shares_blocks,
        ),
        lambda: knowing,
    )
    limits = StepLimits(max_draft_tokens=draft_tokens)
    arrivals = deque(requests)
    cancelled = set(rng.sample(range(REQUESTS), 8))
    answers: dict[int, list[int]] = {number: [] for number in range(REQUESTS)}
    flying: deque[tuple[int, list[SampledToken]]] = deque()
    used_again = 0
    while arrivals or scheduler.request_ids or flying:
        # Only a lone request gets draft tokens, so the later ones arrive seldom.
        is_quiet = draft_tokens and len(arrivals) < REQUESTS // 2
        if arrivals and rng.random() < (0.01 if is_quiet else 0.4):
            scheduler.add(arrivals.popleft())
        step = scheduler.schedule(limits) if rng.random() < 0.7 else None
        if step is not None:
            used_again += sum(new_request.num_cached_tokens for new_request in step.new_requests)
            flying.append((step.number, engines.run(step)))
        elif flying:
            for result in scheduler.step_done(*flying.popleft()):
                answers[result.request_id] += result.tokens
                if result.request_id in cancelled and rng.random() < 0.3:
                    scheduler.cancel(result.request_id)
                    wanted[result.request_id] = answers[result.request_id][:]
    assert answers == dict(enumerate(wanted))
    assert used_again > 0
    assert (0 < knowing.right < knowing.num_draft_tokens) == bool(draft_tokens)
    assert scheduler.kv_cache.pool.num_used == 0
