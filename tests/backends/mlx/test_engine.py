"""What only the MLX engine does, on one tiny model: see `tests/backends/contract` for the rest."""

import subprocess
import sys
from pathlib import Path

import mlx.core as mx
import mlx_lm
import numpy as np
import pytest

from pxd.backends.mlx.describe import describe
from pxd.executors.protocol import LoadSpec
from pxd.request_options import SamplingParams
from pxd.wire import NewRequest, Row, Step, Tensor
from pxd.worker.backend import Backend
from tests.backends.pipeline import GREEDY, Pipeline
from tests.support.tiny_models import make_tiny_model

LAYERS = 6
PROMPT = list(range(30, 50))


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_tiny_model("qwen3", tmp_path_factory.mktemp("models") / "qwen3")


def test_release_frees_the_requests_kv_memory(model: Path) -> None:
    engine = Backend("mlx").engine()
    engine.load(LoadSpec(path=str(model), start=0, end=LAYERS), lambda _: None)
    before = mx.get_active_memory()
    step = Step(
        pipeline="p",
        session=0,
        step=0,
        rows=(Row(1, 0, 900, 0),),
        tensor=Tensor("i32", (900,)),
        new_requests=(NewRequest(1, GREEDY),),
    )
    engine.step(step, np.ones(900, "<i4").tobytes())
    held = mx.get_active_memory() - before
    assert held >= 900 * sum(describe(model).kv_bytes_per_token)
    engine.release((1, 2, 3))
    assert mx.get_active_memory() - before < held / 10


def test_logprobs_match_mlx_lm_and_do_not_change_greedy_tokens(model: Path) -> None:
    pipeline = Pipeline.load(model, LAYERS, [3])
    wanted = pipeline.generate(PROMPT, 4)
    pipeline.prefill(1, PROMPT, samplings={1: SamplingParams(temperature=0, logprobs=3)})
    sequence = list(PROMPT)
    whole = mlx_lm.load(str(model))[0]
    for token in wanted:
        [sampled] = pipeline.step([(1, len(sequence) - 1, sequence[-1:], True)])
        logits = np.array(whole(mx.array([sequence]))[0, -1].astype(mx.float32)).astype(float)
        expected = logits - np.log(np.exp(logits - logits.max()).sum()) - logits.max()
        assert sampled.token == token == sampled.logprobs.top[0][0]
        assert sampled.logprobs.token == sampled.logprobs.top[0][1]
        # Prefilled in one piece, in the model's bfloat16, other roundings come out.
        assert sampled.logprobs.token == pytest.approx(expected[token], abs=0.05)
        assert [value for _, value in sampled.logprobs.top] == pytest.approx(
            sorted(expected, reverse=True)[:3], abs=0.05
        )
        sequence.append(token)


def test_mlx_executor_imports_under_a_low_open_file_limit() -> None:
    code = (
        "import resource, pxd.patches; pxd.patches.hide_torch(); import pxd.backends.mlx; "
        "print(resource.getrlimit(resource.RLIMIT_NOFILE))"
    )
    command = f"ulimit -n 1024; exec {sys.executable} -c '{code}'"
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True)
    assert done.stdout == "(1024, 1024)\n", done.stderr
