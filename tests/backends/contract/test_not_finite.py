"""One request's NaN costs the others in its step neither their output nor their cached prompts."""

from pathlib import Path

import pytest

from pxd.executors.step_errors import NotFinite
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.worker import engine
from tests.backends.contract.loading import in_format_of
from tests.backends.scheduled import ScheduledPipeline
from tests.support.tiny_models import make_tiny_model

pytestmark = pytest.mark.slow

AGENT = [5 + index * 7 % 200 for index in range(2 * BLOCK_TOKENS + 9)]


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_tiny_model("qwen3", tmp_path_factory.mktemp("models") / "qwen3", dtype="float32")


@pytest.mark.parametrize("num_good_tokens", [0, 3], ids=["prefill", "decode"])
def test_neighbour_of_a_request_with_nan_finishes_from_its_cache(
    kind: str, original: Path, monkeypatch: pytest.MonkeyPatch, num_good_tokens: int
) -> None:
    if kind == "sglang":
        pytest.skip("its engine runs in another process, out of this test's reach")
    pipeline = ScheduledPipeline.load(in_format_of(kind, original), (0, 3, 6), [kind])
    pipeline.start(max_in_flight=1)
    [expected] = pipeline.run([AGENT], 16)
    guest = [*AGENT[:BLOCK_TOKENS], 9, 8, 7]
    failed_steps = []

    def check_finite(rows, *_) -> None:
        """Find NaN in the newest request, once it shares a step."""
        newest = max(rows, key=lambda row: row.request_id)
        if (
            len(rows) > 1
            and newest.position + newest.num_tokens >= len(guest) + num_good_tokens - 1
        ):
            failed_steps.append(len(pipeline.steps))
            raise NotFinite("the hidden states", (newest.request_id,))

    monkeypatch.setattr(engine, "check_finite", check_finite)
    agent, failed = pipeline.run([AGENT, guest], 16, arrivals=(0, 3), may_fail=True)
    assert (agent.tokens, failed.failure.code) == (expected.tokens, "not-finite")
    [failed_at] = failed_steps
    assert sum(len(step.tokens) for step in pipeline.steps[failed_at:]) < BLOCK_TOKENS
