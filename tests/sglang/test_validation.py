"""Validation at load finds what a GPU could get wrong; each fault here is made on purpose."""

import os
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch

from pxd.backends.sglang import patches, runtime
from pxd.backends.sglang.graph_sizes import GRAPH_BATCH_SIZES
from pxd.executors.protocol import ExecutorError, LoadSpec, StageInfo
from pxd.model_options import ModelVariant
from tests.backends.pipeline import Pipeline
from tests.sglang import as_gpu
from tests.sglang.remote import Prepare, RemoteEngine
from tests.sglang.stages import KV_BYTES, Reference
from tests.support.torch_models import make_torch_model
from tests.support.vision_models import make_vision_model

PROMPT = list(range(30, 50))
DECODE = "kernels.ops.attention.decode_attention:decode_attention_fwd"
EXTEND = "kernels.ops.attention.extend_attention:extend_attention_fwd"
DELTA = "srt.layers.attention.linear.kernels.gdn_triton:chunk_gated_delta_rule"


def load(engine: RemoteEngine, path: Path, start: int, end: int, **more: Any) -> StageInfo:
    spec = LoadSpec(path=str(path), start=start, end=end, kv_bytes=KV_BYTES, **more)
    return engine.load(spec, lambda _: None)


def other_slots(right: Callable[..., Any]) -> Callable[..., Any]:
    return lambda *args, **more: right(*args[:5], (args[5] - 3).clamp(0), *args[6:], **more)


def other_scale(right: Callable[..., Any]) -> Callable[..., Any]:
    return lambda *args, **more: right(*args[:15], args[15] / 4, **more)


def forgetful(right: Callable[..., Any]) -> Callable[..., Any]:
    return lambda **given: right(**given | {"initial_state": given["initial_state"] * 0})


@pytest.mark.parametrize(
    ("architecture", "kernel", "fault", "words"),
    [
        ("llama", EXTEND, other_scale, "layers before 2 differ from those of transformers"),
        ("llama", DECODE, other_slots, "differs from a whole prompt"),
        ("qwen3_5", DELTA, forgetful, "a prompt in chunks differs"),
    ],
    ids=["scale", "slots", "state"],
)
def test_a_wrong_kernel_is_refused(
    architecture: str, kernel: str, fault: Any, words: str, tmp_path: Path
) -> None:
    path = make_torch_model(architecture, tmp_path / "model")
    prepare = as_gpu.as_gpu, partial(as_gpu.replace, kernel, fault)
    with (
        closing(RemoteEngine(prepare=prepare)) as engine,
        pytest.raises(ExecutorError, match=words),
    ):
        load(engine, path, 1, 3)


def qwen3_5_may_take_its_shortcut_for_cuda() -> None:
    from sglang.srt.models import qwen3_5

    decide = qwen3_5.Qwen3_5ForCausalLM._uses_plain_eager_layers

    def decide_as_on_cuda(*arguments: Any) -> bool:
        with patch.object(qwen3_5, "_is_cuda", True):
            return decide(*arguments)

    qwen3_5.Qwen3_5ForCausalLM._uses_plain_eager_layers = decide_as_on_cuda


def without_the_remedy() -> None:
    patches.disable_fixed_layer_list = lambda _: None


def test_a_whole_dense_qwen3_5_runs_all_layers_after_its_validation(tmp_path: Path) -> None:
    path = make_torch_model("qwen3_5", tmp_path / "model")
    reference = Reference(path)
    num_layers = len(reference.model.model.layers)
    prepare = as_gpu.as_gpu, qwen3_5_may_take_its_shortcut_for_cuda
    with closing(RemoteEngine(prepare=prepare)) as engine:
        load(engine, path, 0, num_layers)
        pipeline = Pipeline([engine])
        pipeline.prefill(1, PROMPT)
        [token] = pipeline.step([(1, len(PROMPT) - 1, PROMPT[-1:], 1)])
    assert [token] == reference.answer(PROMPT, 1)
    # Once this load works, the patch can go.
    with (
        closing(RemoteEngine(prepare=(*prepare, without_the_remedy))) as engine,
        pytest.raises(ExecutorError, match="no attribute 'tensors'"),
    ):
        load(engine, path, 0, num_layers)


def write_tuning_key(file: Path) -> None:
    allocate_pools = runtime.allocate_pools

    def allocate_and_write(*arguments: Any) -> None:
        from sglang.srt.model_executor.runner import flashinfer_autotune

        allocate_pools(*arguments)
        os.write(descriptor, flashinfer_autotune._autotune_cache_key(dtype="any").encode() + b" ")

    descriptor = os.open(file, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    runtime.allocate_pools = allocate_and_write


def test_each_load_of_a_model_finds_the_same_tuning(tmp_path: Path) -> None:
    path = make_torch_model("llama", tmp_path / "model", num_hidden_layers=2)
    for _ in range(2):
        with closing(
            RemoteEngine(prepare=[partial(write_tuning_key, tmp_path / "keys")])
        ) as engine:
            load(engine, path, 0, 2)
    first, second = (tmp_path / "keys").read_text().split()
    assert first == second


def without_rows(right: Callable[..., Any]) -> Callable[..., Any]:
    return lambda values, section: right(values[[0, 0, 2]], section)


def without_embeddings(runner: Any) -> Any:
    runner._extend_forward_kwargs = lambda self, _batch, proxy: self._pp_kwargs(proxy)
    return runner


@pytest.mark.parametrize(
    ("part", "fault", "words"),
    [
        ("srt.layers.rotary_embedding.mrope:apply_interleaved_rope", without_rows, "M-RoPE"),
        ("srt.model_executor.model_runner:ModelRunner", without_embeddings, "embeddings of an"),
    ],
    ids=["positions", "embeddings"],
)
def test_broken_mrope_or_image_embeddings_fail_load_unless_vision_is_off(
    part: str, fault: Any, words: str, tmp_path: Path
) -> None:
    path = make_vision_model("qwen3_5", tmp_path / "model")
    prepare = as_gpu.as_gpu, partial(as_gpu.replace, part, fault)
    with (
        closing(RemoteEngine(prepare=prepare)) as engine,
        pytest.raises(ExecutorError, match=words),
    ):
        load(engine, path, 0, 2)
    with closing(RemoteEngine(prepare=prepare)) as engine:
        assert not load(
            engine, path, 0, 2, variant=ModelVariant(vision=False)
        ).capabilities.takes_images


def capture_runs_out_of_memory() -> None:
    def fail() -> None:
        raise torch.OutOfMemoryError("CUDA out of memory")

    torch.cuda.CUDAGraph = fail


def replay_does_nothing() -> None:
    as_gpu.Graph.replay = lambda _: None


def largest_graph_does_nothing() -> None:
    GRAPH_BATCH_SIZES.extend([8, 16])  # Validation decodes five rows at most.
    replay = as_gpu.Graph.replay
    graphs = []  # SGLang captures the largest first.
    torch.cuda.CUDAGraph = lambda: graphs.append(as_gpu.Graph()) or graphs[-1]
    as_gpu.Graph.replay = lambda graph: graph is graphs[0] or replay(graph)


@pytest.mark.parametrize(
    ("fault", "words"),
    [
        (capture_runs_out_of_memory, "out of memory"),
        (replay_does_nothing, "differs from"),
        (largest_graph_does_nothing, "differs from"),
    ],
)
def test_failing_cuda_graphs_are_disabled_and_output_stays_correct(
    fault: Prepare, words: str, tmp_path: Path
) -> None:
    path = make_torch_model("llama", tmp_path / "model", num_hidden_layers=2)
    with closing(RemoteEngine(prepare=(as_gpu.as_gpu, fault))) as engine:
        [graphs] = load(engine, path, 0, 2).fast_paths
        assert graphs.name == "cuda-graphs"
        assert words in graphs.reason
        pipeline = Pipeline([engine])
        pipeline.prefill(1, PROMPT)
        [token] = pipeline.step([(1, len(PROMPT) - 1, PROMPT[-1:], 1)])
    assert [token] == Reference(path).answer(PROMPT, 1)
