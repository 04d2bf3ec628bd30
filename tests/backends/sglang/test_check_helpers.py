"""Runs the helpers of `scripts/check sglang` over MLX, so that this suite notices if they break."""

from pathlib import Path

import pytest

from pxd.executors.protocol import LoadSpec
from tests.backends.pipeline import Pipeline
from tests.backends.scheduled import ScheduledPipeline
from tests.sglang.shared import SharedEngine, close_all
from tests.support.tiny_models import make_in_process

PROMPT = [*range(5, 75)]


def test_remote_and_shared_engines_answer_as_a_local_one(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    request.addfinalizer(close_all)
    path = make_in_process("llama", tmp_path / "model")
    wanted = Pipeline.load(path, 6, ()).generate(PROMPT, 3)
    shared = SharedEngine("mlx")
    info = shared.load(LoadSpec(path=str(path), start=0, end=6), lambda _: None)
    assert Pipeline([shared]).generate(PROMPT, 3) == wanted
    for engine in (shared, shared.remote):
        pipeline = ScheduledPipeline([engine], [info])
        pipeline.start()
        outputs = pipeline.run([PROMPT, PROMPT], 3, drafts=2)
        assert [output.tokens for output in outputs] == [wanted, wanted]
        assert engine.memory().requests == 0
