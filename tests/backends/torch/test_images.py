"""Images on PyTorch: a sample of `scripts/check families --images`, other paths and files."""

import json
import re
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from tests.support.markers import extended_except

pytest.importorskip("torch")

import numpy as np
from safetensors.torch import load_file, save_file

from pxd.backends.torch import paged_attention, split
from pxd.executors.protocol import ModelRefused
from pxd.model_options import ModelVariant
from pxd.models.read_cost import read_cost, read_cost_with_vision
from pxd.worker.backend import Backend
from tests.backends.image_matrix import (
    TOLERANCE,
    ImageReference,
    cases,
    load,
    run,
    without_effects,
)
from tests.backends.rewritten import save_changed
from tests.backends.scheduled import TIMEOUT_S, ScheduledPipeline
from tests.backends.stored_formats import FORMATS
from tests.backends.torch.cuda_double import pretend_cuda
from tests.support.vision_models import make_vision_model

pytestmark = pytest.mark.slow

References = Callable[[str], ImageReference]


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> References:
    return cache(
        lambda name: ImageReference(make_vision_model(name, tmp_path_factory.mktemp(name)))
    )


def error_of(reference: ImageReference, pipeline: ScheduledPipeline) -> float:
    pipeline.start()
    return run(reference, pipeline, reference.prompt)[1]


def edited(source: Path, to: Path, change: Callable[[dict[str, Any]], dict[str, Any]]) -> Path:
    """A copy of a model with other tensors."""
    shutil.copytree(source, to)
    tensors = change(load_file(source / "model.safetensors"))
    save_file({name: one.contiguous() for name, one in tensors.items()}, to / "model.safetensors")
    return to


@pytest.mark.parametrize(
    "family", extended_except(["qwen3_vl", "qwen3_5", "gemma3", "gemma4", "mistral3"], "qwen3_vl")
)
def test_three_stages_compute_what_transformers_does(references: References, family: str) -> None:
    reference = references(family)
    pipeline = load(reference.path, ["torch"] * 3)
    for case, error in cases(reference, pipeline):
        assert error < TOLERANCE, case
    for effect, error in without_effects(reference, pipeline):
        assert error > 100 * TOLERANCE, effect


@pytest.mark.parametrize(
    "family",
    extended_except(
        ["gemma4_per_layer", "smolvlm", "qwen2_5_vl", "qwen3_vl_moe"], "gemma4_per_layer"
    ),
)
def test_single_stage_image_prompt_matches_transformers(
    references: References, family: str
) -> None:
    reference = references(family)
    assert error_of(reference, load(reference.path, ["torch"])) < TOLERANCE


def test_bidirectional_image_attention_is_correct_with_paged_chunked_kv(
    references: References, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(split, "MAX_STATE_WINDOW", 4)
    monkeypatch.setattr(paged_attention, "estimate_max_keys", lambda *_: 37)
    reference = references("gemma3")
    pipeline = load(reference.path, ["torch"])
    assert error_of(reference, pipeline) < TOLERANCE
    (hit,), error = run(reference, pipeline, reference.follow_up)
    assert hit.cached >= reference.prompt.spans[1].end
    assert error < TOLERANCE


def test_image_prompt_matches_transformers_on_simulated_cuda(references: References) -> None:
    reference = references("gemma4")
    with pretend_cuda():
        assert error_of(reference, load(reference.path, ["torch"])) < TOLERANCE


def test_deepstack_layers_can_be_split_only_with_vision_off(references: References) -> None:
    path, text_only = references("qwen3_vl").path, ModelVariant(vision=False)
    assert Backend("torch").describe(path).splits == (3, 4, 5)
    with pytest.raises(ModelRefused, match="cannot be split after layer 2"):
        ScheduledPipeline.load(path, (0, 2), ["torch"])
    [info] = ScheduledPipeline.load(path, (0, 2), ["torch"], variant=text_only).infos
    assert not info.capabilities.takes_images


def test_text_steps_run_concurrently_with_encode_image(
    references: References,
) -> None:
    reference = references("idefics3")
    pipeline = load(reference.path, ["torch"])
    runner: Any = pipeline.engines[0].runner
    encode, inputs = runner.config.encode_image, next(iter(reference.prompt.inputs.values()))
    alone, tower = encode(inputs), encode.__self__.model.model.vision_model
    inside, stepped = Event(), Event()

    def pause(_module: Any, args: Any) -> None:
        assert len(args[0]) == 1, "several tiles at once"
        inside.set()
        assert stepped.wait(TIMEOUT_S)

    tower.post_layernorm.register_forward_pre_hook(pause)
    with ThreadPoolExecutor(1) as thread:
        beside = thread.submit(encode, inputs)
        assert inside.wait(TIMEOUT_S)
        pipeline.start()
        _, error = run(reference, pipeline, reference.text)
        stepped.set()
        np.testing.assert_allclose(beside.result(), alone, atol=1e-5)
    assert error < TOLERANCE


def test_a_quantised_vision_encoder_is_dequantised(references: References, tmp_path: Path) -> None:
    source, (change, said) = references("idefics3").path, FORMATS["AWQ"][0]
    which = r"(vision.*_proj|\.proj)\.weight$"

    def parts(module: str, weight: Any) -> dict[str, Any]:
        return {f"{module}.{part}": one for part, one in change(weight)[0].items()}

    def values(module: str, weight: Any) -> dict[str, Any]:
        return {f"{module}.weight": change(weight)[1].float()}

    stored = save_changed(source, parts, said, tmp_path / "stored", which)
    meant = ImageReference(save_changed(source, values, None, tmp_path / "meant", which))
    assert error_of(meant, load(stored, ["torch"])) < TOLERANCE


def test_missing_or_misshapen_vision_tensor_falls_back_to_text_only(
    references: References, tmp_path: Path
) -> None:
    reference, lost = references("idefics3"), "model.connector.modality_projection.proj.weight"
    lacking = edited(
        reference.path, tmp_path / "lacking", lambda all: {k: all[k] for k in all.keys() - {lost}}
    )
    assert lost in Backend("torch").describe(lacking).why_no_images

    cut = edited(reference.path, tmp_path / "cut", lambda all: all | {lost: all[lost][1:]})
    pipeline = ScheduledPipeline.load(cut, (0, 6), ["torch"])
    [info] = pipeline.infos
    assert not info.capabilities.takes_images
    assert any(re.search(f"wrong shape: {lost}", path.reason) for path in info.fast_paths)
    pipeline.start()
    assert run(reference, pipeline, reference.text)[1] < TOLERANCE


@pytest.mark.extended
def test_tie_word_embeddings_in_the_outer_config_is_honored(
    references: References, tmp_path: Path
) -> None:
    def untied(tensors: dict[str, Any]) -> dict[str, Any]:
        return {name: one for name, one in tensors.items() if "lm_head" not in name}

    path = edited(references("idefics3").path, tmp_path / "tied", untied)
    config = json.loads((path / "config.json").read_text()) | {"tie_word_embeddings": True}
    (path / "config.json").write_text(json.dumps(config))
    assert error_of(ImageReference(path), load(path, ["torch"] * 2)) < TOLERANCE


@pytest.mark.extended
def test_outer_config_float32_overrides_bfloat16_weights(
    references: References, tmp_path: Path
) -> None:
    original = references("idefics3").path
    path = edited(original, tmp_path / "bf16", lambda old: {k: old[k].bfloat16() for k in old})
    config = json.loads((path / "config.json").read_text())
    config["text_config"]["dtype"] = "bfloat16"
    (path / "config.json").write_text(json.dumps(config | {"dtype": "float32"}))
    costs = [read_cost_with_vision(each, read_cost(each)) for each in (path, original)]
    assert costs[0] == costs[1]
    reference = ImageReference(path)
    for kinds in (["torch", "mlx"], ["mlx", "torch"]):
        assert error_of(reference, load(path, kinds)) < TOLERANCE
