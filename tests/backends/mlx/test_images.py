"""What MLX does its own way for images. `image_matrix.py` has the cases of every executor."""

import json
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import Any

import mlx.core as mx
import mlx.nn as nn
import numpy as np
import pytest

pytest.importorskip("torch")

from mlx.utils import tree_flatten

from pxd.backends.mlx.describe import describe
from pxd.backends.mlx.extra_models import vlm
from pxd.backends.mlx.loader import check_weights, load_runner
from pxd.backends.mlx.vision import chunked_attention
from pxd.cluster.reports import FastPath
from pxd.executors.protocol import LoadSpec
from pxd.model_options import ModelVariant
from pxd.models.describe import describe_files
from pxd.request_options import SamplingParams
from pxd.wire import NewRequest, Row, Step, Tensor
from pxd.worker.batch_images import BatchImages
from pxd.worker.runner import ForwardBatch
from tests.backends.image_matrix import TOLERANCE, ImageReference, load, run
from tests.backends.scheduled import ScheduledPipeline
from tests.support.markers import extended_except
from tests.support.vision_models import (
    FAMILIES,
    load_reference,
    make_vision_model,
    reference_logits,
    reference_prompt,
)

pytestmark = pytest.mark.skipif(not vlm.has_vlm(), reason="mlx-vlm is not installed")

Models = Callable[[str], Path]


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Models:
    return cache(lambda family: make_vision_model(family, tmp_path_factory.mktemp(family)))


def runner_of(path: Path, **spec: Any) -> Any:
    return load_runner(LoadSpec(path=str(path), start=0, end=6, **spec), lambda _: None)


@pytest.mark.parametrize("family", extended_except(FAMILIES, "qwen3_vl"))
def test_image_prompts_match_reference_with_async_decode_and_offload(
    models: Models, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str
) -> None:
    monkeypatch.setenv("PXD_ASYNC_DECODE", "on")
    reference = ImageReference(models(family))
    pipeline = load(reference.path, ["mlx"], offload_bytes=1 << 26, offload_directory=str(tmp_path))
    assert FastPath("async-decode") in pipeline.infos[0].fast_paths
    pipeline.start()
    run(reference, pipeline, reference.prompt)  # Otherwise the text would be done before it.
    assert run(reference, pipeline, reference.text, reference.prompt)[1] < TOLERANCE
    batched = any([row.num_tokens for row in step.rows] == [1, 1] for step in pipeline.steps)

    pipeline.start()
    [loaded], error = run(reference, pipeline, reference.prompt)
    assert error < TOLERANCE
    # Gemma has no prefix hit here: its state cannot be saved inside the image.
    assert (batched and loaded.cached) or reference.prompt.spans[1].bidirectional


@pytest.mark.parametrize("family", extended_except(FAMILIES, "gemma4"))
def test_chunked_attention_and_sampling_inside_an_image_keep_logits(
    models: Models, monkeypatch: pytest.MonkeyPatch, family: str
) -> None:
    """Attention in the encoder is cut into pieces, as on Metal, and so is that of the prompt."""
    monkeypatch.setattr(chunked_attention, "_find_fused_head_dim", lambda _: 64)
    monkeypatch.setattr(chunked_attention, "_MAX_FUSED_SCORES", 400)
    path = models(family)
    prompt, runner = reference_prompt(path), runner_of(path)
    runner._scratch_bytes = 0
    with ThreadPoolExecutor(1) as thread:
        results = thread.map(runner.config.encode_image, prompt.inputs.values())
        encoded = dict(zip(prompt.inputs, results, strict=True))
    total, first = len(prompt.tokens), prompt.spans[1].start + 2
    new = (NewRequest(1, SamplingParams()),)
    runner.kv_cache.open(
        Step(pipeline="p", session=1, step=0, rows=(), tensor=Tensor("i32", (0,)), new_requests=new)
    )
    for row in (Row(1, 0, 1, 0), Row(1, 1, total - 1, total - first)):
        body = np.array(prompt.tokens[row.position :][: row.num_tokens], "<i4").tobytes()
        images = BatchImages.from_rows([row], [prompt.spans], encoded)
        batch = ForwardBatch.build(
            [row], [()], Tensor("i32", (row.num_tokens,)), body, images=images
        )
        logits = runner.forward(batch).values
    wanted = reference_logits(load_reference(path), prompt)[first:]
    assert np.abs(np.array(logits) - wanted).max() < TOLERANCE


def convert_like_mlx_vlm(source: Path, target: Path, *, quantized: bool) -> None:
    """Copy a model with the names and layouts of mlx-vlm's modules."""
    shutil.copytree(source, target)
    weights = {}
    for model in (
        check_weights(source, describe_files(source)),
        runner_of(source).config.encode_image.__self__._model,
    ):
        if quantized:
            nn.quantize(model, 32, 4, class_predicate=lambda _, module: _can_quantize(module))
        weights |= dict(tree_flatten(model.parameters()))
    config = json.loads((source / "config.json").read_text())
    if config["model_type"] in ("idefics3", "smolvlm"):
        weights = {name.replace(".model.", "."): value for name, value in weights.items()}
    mx.save_safetensors(str(target / "model.safetensors"), weights, {"format": "mlx"})
    if quantized:
        config["quantization"] = {"group_size": 32, "bits": 4}
    (target / "config.json").write_text(json.dumps(config))


def _can_quantize(module: Any) -> bool:
    return hasattr(module, "to_quantized") and module.weight.shape[-1] % 32 == 0


@pytest.mark.parametrize("family", extended_except(FAMILIES, "idefics3"))
def test_mlx_vlm_format_checkpoint_gives_the_same_image_logprobs(
    models: Models, tmp_path: Path, family: str
) -> None:
    original = models(family)
    prompt = reference_prompt(original)
    images = [(span, prompt.inputs[span.digest]) for span in prompt.spans]

    def logprobs(path: Path) -> list[float]:
        assert reference_prompt(path).inputs == prompt.inputs
        pipeline = load(path, ["mlx"])
        pipeline.start()
        [output] = pipeline.run([prompt.tokens], 1, images=[images])
        return [logprob for _, logprob in output.top[0]]

    plain = tmp_path / "plain"
    convert_like_mlx_vlm(original, plain, quantized=False)
    assert logprobs(plain) == pytest.approx(logprobs(original), abs=10 * TOLERANCE)

    quantized = tmp_path / "quantized"
    convert_like_mlx_vlm(original, quantized, quantized=True)
    weights = mx.load(str(quantized / "model.safetensors"))
    for module in [name.removesuffix(".scales") for name in weights if name.endswith(".scales")]:
        parts = [weights.pop(f"{module}.{part}") for part in ("weight", "scales", "biases")]
        weights[f"{module}.weight"] = mx.dequantize(*parts, 32, 4)
    dequantized = shutil.copytree(plain, tmp_path / "dequantized")
    mx.save_safetensors(str(dequantized / "model.safetensors"), weights, {"format": "mlx"})
    assert logprobs(quantized) == pytest.approx(logprobs(dequantized), abs=10 * TOLERANCE)


def test_model_is_text_only_with_vision_off_bad_encoder_or_no_mlx_vlm(
    models: Models, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = models("qwen3_vl")
    assert describe(path).splits == (3, 4, 5)
    assert not runner_of(path, variant=ModelVariant(vision=False)).config.takes_images

    damaged = shutil.copytree(path, tmp_path / "damaged")
    weights = mx.load(str(path / "model.safetensors"))
    del weights["model.visual.merger.norm.bias"]
    mx.save_safetensors(str(damaged / "model.safetensors"), weights)
    assert describe(damaged).why_no_images == "its vision encoder lacks merger.norm.bias"

    monkeypatch.setattr(vlm, "has_vlm", lambda: False)
    description = describe(path)
    assert "scripts/install vlm" in description.why_no_images
    assert description.splits == (1, 2, 3, 4, 5)
    pipeline = ScheduledPipeline.load(path, (0, 3, 6))
    assert [info.capabilities.takes_images for info in pipeline.infos] == [False, True]
    assert "scripts/install vlm" in pipeline.infos[0].fast_paths[0].reason
    pipeline.start()
    assert len(pipeline.run([[1, 2, 3]], 2)[0].tokens) == 2
