"""A pipeline of stages of different kinds, each in its own process, says what either kind says."""

from pathlib import Path

import numpy as np
import pytest
import trio

from pxd.executors.executor_choice import installed_kinds
from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.executors.worker_process import open_executor
from pxd.request_options import SamplingParams
from pxd.wire import NewBlocks, NewRequest, Row, Sampled, Step, Tensor
from tests.backends.pipeline import Pipeline
from tests.backends.steps import run_step
from tests.support.markers import extended_except
from tests.support.tiny_models import make_tiny_model

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif("torch" not in installed_kinds(), reason="PyTorch is not installed"),
]
DEADLINE_S = 240
LAYERS, CUT = 6, 3
PROMPT = list(range(5, 25))
COUNT = 12


async def answer_mixed(path: Path) -> list[int]:
    """The prompt through an MLX process for the first layers and a PyTorch one for the others."""
    tokens, answer = PROMPT, []
    async with open_executor("mlx") as first, open_executor("torch") as last:
        for executor, start, end in ((first, 0, CUT), (last, CUT, LAYERS)):
            spec = LoadSpec(path=str(path), start=start, end=end, kv_bytes=1 << 22)
            await executor.load(spec, lambda _: None)
        for number in range(COUNT):
            step = Step(
                pipeline="mixed",
                session=1,
                step=number,
                rows=(Row(1, len(PROMPT) + len(answer) - len(tokens), len(tokens), 1),),
                tensor=Tensor("i32", (len(tokens),)),
                new_requests=(NewRequest(1, SamplingParams(temperature=0)),) if not number else (),
                new_blocks=(NewBlocks(1, (0,)),) if not number else (),
            )
            made = await run_step(first, step, np.array(tokens, "<i4").tobytes())
            assert isinstance(made, tuple), made
            sampled = await run_step(last, *made)
            assert isinstance(sampled, Sampled), sampled
            tokens = [sampled.tokens[0].token]
            answer += tokens
    return answer


@pytest.mark.usefixtures("cold_start")
async def test_mixed_mlx_torch_pipeline_matches_single_executor_tokens(tmp_path: Path) -> None:
    from tests.support.torch_models import make_torch_model

    path = make_torch_model("qwen3_moe", tmp_path / "qwen3_moe")
    alone = {
        kind: Pipeline.load(path, LAYERS, kinds=[kind]).generate(PROMPT, COUNT)
        for kind in ("mlx", "torch")
    }
    with trio.fail_after(DEADLINE_S):
        mixed = await answer_mixed(path)
    assert alone["mlx"] == alone["torch"] == mixed
    assert len(set(mixed)) > 4


@pytest.mark.parametrize(
    ("architecture", "advised"), extended_except([("plamo2", True), ("jamba", False)], "plamo2")
)
async def test_torch_refusal_suggests_mlx_only_if_mlx_runs_the_model(
    tmp_path: Path, architecture: str, advised: bool
) -> None:
    path = make_tiny_model(architecture, tmp_path / architecture)
    with trio.fail_after(DEADLINE_S):
        async with open_executor("torch", other="mlx") as executor:
            with pytest.raises(ExecutorError, match=architecture) as refusal:
                await executor.describe(path)
    assert ("--executor mlx" in str(refusal.value)) == advised
