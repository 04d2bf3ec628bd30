"""A stage that checks itself: no false alarm, no disturbed request, and no fault missed."""

import sys
from pathlib import Path
from typing import Any

import pytest

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.executors.protocol import ExecutorError
from pxd.worker.checks.health_check import HealthCheck
from pxd.worker.engine import Engine
from tests.backends.contract.loading import LAYERS, in_format_of, load
from tests.backends.pipeline import Pipeline
from tests.support.tiny_models import make_tiny_model

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory, kind: str) -> Path:
    if kind == "sglang":
        pytest.skip("its engine runs in another process")
    return in_format_of(kind, make_tiny_model("qwen3", tmp_path_factory.mktemp("models") / "qwen3"))


def test_health_checks_between_steps_pass_and_leave_output_unchanged(
    kind: str, model: Path
) -> None:
    ranges = (0, 2), (1 if EXECUTOR_KINDS[kind].can_skip_layers else 2, 4), (4, LAYERS)
    pipeline = Pipeline([load(kind, model, *layers) for layers in ranges])
    checks = [
        HealthCheck(one, start) for one, (start, _) in zip(pipeline.engines, ranges, strict=True)
    ]
    pipeline.engines[1].skip_to(2)
    checks[1].set_first_layer(2)
    tokens = list(range(10, 30))
    expected = pipeline.generate(tokens, 3, request=0)
    pipeline.prefill(0, tokens)
    for _ in expected:
        assert [check.run().fault for check in checks] == [""] * 3
        tokens += pipeline.step([(0, len(tokens) - 1, tokens[-1:], True)])
    assert tokens[20:] == expected


@pytest.mark.parametrize("layers", [(0, 2), (4, LAYERS)])
def test_health_check_reports_wrong_results_and_errors_but_not_oom(
    kind: str, model: Path, monkeypatch: pytest.MonkeyPatch, layers: tuple[int, int]
) -> None:
    engine: Engine = load(kind, model, *layers)
    check, other = HealthCheck(engine, layers[0]), HealthCheck(engine, layers[0])
    module = sys.modules[type(engine.runner).__module__]
    right = module.from_wire

    def fail(error: str) -> None:
        def from_wire(*_: object) -> None:
            raise RuntimeError(error)

        monkeypatch.setattr(module, "from_wire", from_wire)

    def wrong(*given: Any) -> Any:
        return right(*given) + 3

    fail("CUDA out of memory")
    assert not check.run().fault
    monkeypatch.setattr(module, "from_wire", wrong)
    assert "a different result" in check.run().fault
    fail("unspecified launch failure")
    assert "unspecified launch failure" in other.run().fault
    with pytest.raises(ExecutorError, match="cannot compute"):
        HealthCheck(engine, layers[0])
