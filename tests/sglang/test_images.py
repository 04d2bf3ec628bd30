"""Prompts with images on SGLang stages, against transformers."""

import json
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from pxd.backends.sglang.describe import describe
from pxd.executors.protocol import LoadSpec, ModelRefused
from pxd.model_options import ModelVariant
from pxd.models.families.record import VisionTraits
from pxd.models.families.table import FAMILIES
from pxd.models.image_inputs import ImageInputs
from pxd.scheduler.image_cache import ImageJob
from tests.backends.image_matrix import TOLERANCE, ImageReference, cases
from tests.backends.scheduled import ScheduledPipeline
from tests.sglang.as_gpu import as_gpu
from tests.sglang.family_cases import KV_BYTES, WITH_GRAPHS
from tests.sglang.remote import RemoteEngine
from tests.support.vision_models import make_vision_model


class RemotePipeline(ScheduledPipeline):
    def _encode(self, job: ImageJob, inputs: ImageInputs) -> int:
        return self.engines[0].encode_image(job.key, inputs, job.keep)


@contextmanager
def loaded(path: Path, kinds: Sequence[str]) -> Iterator[RemotePipeline]:
    """Equal stages. Those of SGLang decode with graphs; "tp" has two ranks."""
    engines, infos = [], []
    with ExitStack() as stack:
        for kind, (start, end) in zip(kinds, pairwise(range(0, 7, 6 // len(kinds))), strict=True):
            spec = LoadSpec(path=str(path), start=start, end=end, kv_bytes=KV_BYTES)
            backend = "sglang" if kind == "tp" else kind
            prepare = [as_gpu] if backend == "sglang" else []
            engine = stack.enter_context(closing(RemoteEngine(backend, prepare)))
            info = engine.load(replace(spec, num_gpus=2 if kind == "tp" else 1), lambda _: None)
            engines.append(engine)
            infos.append(info)
            assert info.capabilities.takes_images
            assert backend != "sglang" or info.fast_paths == WITH_GRAPHS
        yield RemotePipeline(engines, infos)


def check(path: Path, kinds: str) -> None:
    reference = ImageReference(path)
    with loaded(path, kinds.split(",")) as pipeline:
        for case, error in cases(reference, pipeline):
            assert error < TOLERANCE, case


@pytest.mark.parametrize(
    ("family", "kinds"),
    [
        ("qwen3_5", "sglang,sglang,sglang"),
        ("qwen3_5", "torch,sglang,torch"),
        ("qwen3_5_moe", "sglang"),
        ("qwen3_5_moe", "sglang,torch,sglang"),
        ("mistral3", "sglang,sglang,sglang"),
        ("gemma4", "sglang,sglang,sglang"),
        ("gemma4_moe", "sglang,torch,sglang"),
    ],
)
def test_image_requests_match_transformers_in_all_scheduling_cases(
    family: str, kinds: str, tmp_path: Path
) -> None:
    check(make_vision_model(family, tmp_path), kinds)


def test_stage_without_attention_takes_images(tmp_path: Path) -> None:
    layer_types = ["linear_attention", "linear_attention", "full_attention"] * 2
    check(make_vision_model("qwen3_5", tmp_path, layer_types=layer_types), "sglang,torch,torch")


def test_image_requests_match_transformers_with_tensor_parallelism(tmp_path: Path) -> None:
    check(make_vision_model("mistral3", tmp_path), "tp,torch")


@pytest.mark.parametrize("more", [{}, {"mrope_section": [6, 1, 4]}], ids=["none", "too long"])
def test_missing_or_oversized_mrope_section_matches_transformers(
    more: dict[str, Any], tmp_path: Path
) -> None:
    rope = {"rope_type": "default", "rope_theta": 100.0, "partial_rotary_factor": 0.5} | more
    check(make_vision_model("qwen3_5", tmp_path, rope_parameters=rope), "sglang")


def test_stored_lm_head_is_used_despite_outer_tie_word_embeddings(tmp_path: Path) -> None:
    config = make_vision_model("mistral3", tmp_path) / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"tie_word_embeddings": True}))
    check(tmp_path, "sglang")


def test_describe_rejects_unsupported_vision_family_unless_vision_is_off(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    path = make_vision_model("mistral3", tmp_path)
    monkeypatch.setitem(FAMILIES, "mistral3", replace(FAMILIES["mistral3"], vision=VisionTraits()))
    with pytest.raises(ModelRefused, match="mistral3 does not accept images on SGLang"):
        describe(path)
    assert describe(path, ModelVariant(vision=False)).splits
