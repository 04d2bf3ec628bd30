"""The head over real engines, under load: everybody gets what it would get alone.

The model is float32 with random weights, so that no two logits are near enough for the order of
additions to matter.
"""

import random
from collections import deque
from pathlib import Path

import pytest

from pxd.executors.executor_choice import installed_kinds
from pxd.scheduler.requests import EngineRequest
from pxd.scheduler.scheduler_config import StepLimits
from tests.support.markers import extended_except
from tests.support.tiny_models import make_tiny_model
from tests.worker.load_harness import (
    REQUESTS,
    Knowing,
    answer_alone,
    load,
    make_requests,
)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("models") / "qwen3"
    return make_tiny_model("qwen3", directory, dtype="float32")


@pytest.fixture(scope="module")
def requests() -> list[EngineRequest]:
    return make_requests(random.Random(64))


@pytest.fixture(scope="module")
def alone(model: Path, requests: list[EngineRequest]) -> dict[int, list[int]]:
    return answer_alone(model, requests)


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
    alone: dict[int, list[int]],
    kind: str,
    cuts: tuple[int, ...],
    chunk: int,
    blocks: int,
    draft_tokens: int,
) -> None:
    rng = random.Random(blocks + chunk)
    texts = [[*request.tokens, *alone[request.request_id]] for request in requests]
    knowing = Knowing(texts, random.Random(chunk))
    pipeline = load(model, cuts, kind)
    pipeline.start(
        lambda: knowing,
        kv_tokens=blocks * 64,
        max_in_flight=6 if draft_tokens else len(cuts) + 1,
        max_running=8 if draft_tokens else 16,
        prefill_chunk=chunk,
        step_tokens=max(chunk, 16),
    )
    pipeline.limits = StepLimits(max_draft_tokens=draft_tokens)
    head = pipeline.head
    arrivals = deque(requests)
    may_leave = rng.sample(range(REQUESTS), 8)
    while arrivals or head.requests:
        # Only a lone request gets draft tokens, so the later ones arrive seldom.
        is_quiet = draft_tokens and len(arrivals) < REQUESTS // 2
        if arrivals and rng.random() < (0.02 if is_quiet else 0.6):
            head.add(arrivals.popleft())
        pipeline.turn(send=rng.random() < 0.7)
        for number in may_leave:
            if head.answers[number].tokens and rng.random() < 0.1:
                head.drop(number)
    pipeline.settle()
    for number, wanted in alone.items():
        answer = head.answers[number]
        assert answer.finish or number in may_leave
        assert answer.tokens == (wanted if answer.finish else wanted[: len(answer.tokens)])
    assert any(answer.cached for answer in head.answers.values())
    assert (0 < knowing.right < knowing.num_draft_tokens) == bool(draft_tokens)
