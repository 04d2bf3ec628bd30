"""Attention bounds its own memory, and the plan's working memory decides how long a pass is."""

from pathlib import Path
from typing import Any

import mlx.core as mx
import pytest

from pxd.backends.mlx import attention
from pxd.backends.mlx.ops import MlxOps
from pxd.planning.model import Layout
from tests.backends.scheduled import ScheduledPipeline
from tests.support.tiny_configs import CONFIGS
from tests.support.tiny_models import make_in_process

MIB = 1 << 20
PROMPT = [5 + index * index % 80 for index in range(200)]


@pytest.mark.parametrize("mask_shape", [None, "causal", (250, 2000), (1, 4, 1, 2000)], ids=str)
def test_sliced_attention_equals_mlx_within_its_memory(mask_shape: Any) -> None:
    queries = mx.random.normal((1, 4, 250, 8))
    keys, values = mx.random.normal((2, 1, 2, 2000, 8))
    mask = mx.random.bernoulli(shape=mask_shape) if isinstance(mask_shape, tuple) else mask_shape
    options = {"scale": 0.3, "mask": mask, "sinks": mx.ones(4)}
    mx.eval(queries, keys, values, options)
    plain = mx.fast.scaled_dot_product_attention
    wanted = plain(queries, keys, values, **options)
    assert MlxOps().peak_bytes(lambda: mx.eval(wanted)) > 7 * MIB

    def compare() -> None:
        found = attention.attend_within(2 * MIB, plain, queries, keys, values, **options)
        assert mx.allclose(found, wanted, atol=1e-5)

    assert MlxOps().peak_bytes(compare) < 4 * MIB


def load(architecture: str, tmp_path: Path, **spec: Any) -> ScheduledPipeline:
    path = make_in_process(architecture, tmp_path / "model")
    return ScheduledPipeline.load(path, (0, 3, CONFIGS[architecture]["num_hidden_layers"]), **spec)


@pytest.mark.parametrize("architecture", ["gpt_oss", "deepseek_v3"])
def test_sliced_attention_keeps_tokens_and_logprobs(architecture: str, tmp_path: Path) -> None:
    outputs = []
    for working_bytes in (0, 2):
        pipeline = load(architecture, tmp_path / str(working_bytes), working_bytes=working_bytes)
        pipeline.start(prefill_chunk=128)
        outputs += pipeline.run([PROMPT], 4)
    whole, sliced = outputs
    assert sliced.tokens == whole.tokens
    assert sliced.logprobs == pytest.approx(whole.logprobs, abs=1e-3)


def start_with_measured_steps(pipeline: ScheduledPipeline) -> None:
    stages = zip(pipeline.engines, pipeline.infos, strict=True)
    pipeline.infos = [engine.measure_steps(info, 1 << 16) for engine, info in stages]
    pipeline.start(stages=1)  # No chunks for the sake of overlap.


def list_chunks(pipeline: ScheduledPipeline, prompt: list[int]) -> list[int]:
    pipeline.steps.clear()
    pipeline.run([prompt], 1)
    return [row.num_tokens for step in pipeline.steps for row in step.rows if not row.num_samples]


def test_prefill_is_chunked_only_after_resize_removes_attention_memory(tmp_path: Path) -> None:
    pipeline = load("llama", tmp_path, layout=Layout(attention_bytes=64 * MIB))
    start_with_measured_steps(pipeline)
    assert list_chunks(pipeline, PROMPT) == [199]
    pipeline.resize(1024)
    assert list_chunks(pipeline, PROMPT[::-1]) == [64, 64, 64, 7]


def test_prefill_chunks_shrink_with_position_for_deepseek_v3(tmp_path: Path) -> None:
    pipeline = load("deepseek_v3", tmp_path)
    start_with_measured_steps(pipeline)
    first, second, *_ = list_chunks(pipeline, PROMPT)
    assert first == 64 > second
