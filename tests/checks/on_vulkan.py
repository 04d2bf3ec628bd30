"""Split models with Vulkan as llama.cpp's own device, without the simulated card around it.

`scripts/check vulkan` runs these tests in a process of their own.
"""

import ctypes
import gc
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from pxd.backends.llama_cpp import loader
from pxd.backends.llama_cpp.library import declare, find_gpus, ggml
from pxd.executors.protocol import LoadSpec
from pxd.model_options import ModelVariant
from pxd.planning.model import Layout
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.state_checkpoints import TAIL_TOKENS
from tests.backends.llama_cpp.answers import load_for_restores
from tests.backends.llama_cpp.plain import record_logits
from tests.backends.llama_cpp.tiny import tiny_gguf
from tests.backends.pipeline import Pipeline, new_engine
from tests.models.model_directory import make_model_directory

FAMILIES = (
    *("qwen3", "qwen35moe", "qwen4exp", "gpt-oss"),
    *("deepseek4", "deepseek41", "kimi-k3", "inkling"),
)
WHOLE = (0, 12)
TOKENS_BY_REQUEST = ({1: 70}, {2: 5, 1: 9}, {1: 1, 2: 1}, {1: 3}, {1: 1}, {1: 1}, {1: 1})
VULKAN = "vulkan"
VULKAN_NO_FLASH = "vulkan, no flash"
CPU = "cpu"
CPU_NO_FLASH = "cpu, no flash"


def use_vulkan(is_on: bool = True) -> None:
    os.environ["GGML_VK_VISIBLE_DEVICES"] = "0"  # Otherwise, it ignores a software device.
    backend = ctypes.CDLL(os.environ["CARD_ENGINE"])
    registry = ctypes.CFUNCTYPE(ctypes.c_void_p)(("ggml_backend_vk_reg", backend))()
    if is_on and not find_gpus():
        declare("ggml_backend_register", None, ctypes.c_void_p)(registry)
    elif not is_on and find_gpus():
        ggml.ggml_backend_unload(registry)
    assert is_on == bool(find_gpus())


def split_of(model: Path) -> tuple[int, ...]:
    """Return the bounds of three stages. Inkling's loop has the layers [2, 6)."""
    return (0, 6, 8, 12) if "inkling" in model.parts else (0, 4, 8, 12)


def write_model(family: str, root: Path) -> Path:
    root /= family
    return make_model_directory(tiny_gguf(family, WHOLE[-1], root), root / "linked")


@pytest.fixture(params=FAMILIES)
def model(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    use_vulkan()
    return write_model(request.param, tmp_path)


def compute_logits(
    model: Path,
    devices: Sequence[str],
    *,
    experts_in_ram: bool = False,
    kv_bits: Any = 16,
    copies_states: bool = False,
) -> np.ndarray:
    """Run two requests on the whole model, or on three stages, with a device for each."""
    gc.collect()
    engines: list[Any] = []
    infos = []
    bounds = split_of(model) if len(devices) > 1 else WHOLE
    for (start, end), device in zip(pairwise(bounds), devices, strict=True):
        use_vulkan(VULKAN in device)
        spec = LoadSpec(
            path=str(model),
            start=start,
            end=end,
            kv_bytes=1 << 28,
            context=512,
            layout=Layout(batch=128, requests=2),
            host_layers=end - start if experts_in_ram else 0,
            variant=ModelVariant(kv_bits=kv_bits),
        )
        engines.append(new_engine("llama.cpp"))
        disabled = "flash-attention" if "no flash" in device else ""
        with patch.object(loader, "use_fast_path", disabled.__ne__):
            infos.append(engines[-1].load(spec, lambda _: None))
    use_vulkan()
    pipeline = Pipeline(engines, infos)
    logits = record_logits(pipeline)
    positions = Counter[int]()
    rng = np.random.default_rng(0)
    for step in TOKENS_BY_REQUEST:
        tokens = {request: rng.integers(2, 100, count).tolist() for request, count in step.items()}
        pipeline.step([(request, positions[request], tokens[request], 1) for request in step])
        positions.update(step)
        for engine in engines if copies_states else ():
            cache = engine.runner.kv_cache
            state = cache.context.save(cache.sequence_of(1), state_only=True, on_device=True)
            cache.context.load(cache.sequence_of(1), state, state_only=True, on_device=True)
    assert np.isfinite(logits).all()
    return np.array(logits)


@pytest.mark.parametrize(
    "options",
    [{}, {"kv_bits": 8}, {"copies_states": True}, {"experts_in_ram": True}],
    ids=["plain", "kv8", "copies-on-device", "experts-in-ram"],
)
def test_three_stages_give_the_whole_models_logits(model: Path, options: dict[str, Any]) -> None:
    whole = compute_logits(model, [VULKAN], **options)
    split = compute_logits(model, [VULKAN] * 3, **options)
    # With experts in RAM, an operation next to a cut may move between the CPU and the GPU.
    tolerance = 3e-5 * whole.std() if "experts_in_ram" in options else 0
    assert np.abs(split - whole).max() <= tolerance


def test_unlike_stages_differ_about_as_much_as_unlike_devices(model: Path) -> None:
    expected = compute_logits(model, [VULKAN])

    def error(*devices: str) -> float:
        return float(np.abs(compute_logits(model, devices) - expected).max())

    tolerance = 3 * max(error(CPU), error(VULKAN_NO_FLASH))
    assert error(VULKAN, CPU, VULKAN) <= tolerance
    assert error(VULKAN, VULKAN_NO_FLASH, VULKAN) <= tolerance
    assert error(CPU_NO_FLASH, VULKAN, CPU_NO_FLASH) <= tolerance


def test_hits_and_restores_give_the_whole_models_answers(model: Path) -> None:
    """Vulkan rounds by where the cells lie, so each hit is compared with the same hit."""
    prompts = np.random.default_rng(0).integers(2, 100, (2, BLOCK_TOKENS + 5 + TAIL_TOKENS))
    logprobs = []
    for bounds in (WHOLE, split_of(model)):
        pipeline = load_for_restores(model, bounds)
        outputs = []
        for session in ((0, 0, 1, 0), (1,), (0,)):  # Later sessions have only the disk.
            pipeline.start(prefill_chunk=BLOCK_TOKENS, samples_with_prefill=False)
            outputs += [pipeline.run([prompts[index].tolist()], 3)[0] for index in session]
        assert any(step.load for step in pipeline.steps), "nothing came from the disk"
        assert [output.cached > 0 for output in outputs] == [False, True, False, True, True, True]
        logprobs.append([output.logprobs for output in outputs])
    np.testing.assert_allclose(logprobs[1], logprobs[0], atol=1e-5)


def test_cache_tensors_that_exceed_a_block_are_saved_and_restored(tmp_path: Path) -> None:
    program = """
import pathlib, sys
from tests.checks import on_vulkan
on_vulkan.use_vulkan()
on_vulkan.test_hits_and_restores_give_the_whole_models_answers(pathlib.Path(sys.argv[1]))
"""
    command = [sys.executable, "-c", program, str(write_model("qwen3", tmp_path))]
    # It is 1 GiB on a real card, and is read once in a process.
    small_blocks = {"GGML_VK_SUBALLOCATION_BLOCK_SIZE": str(64 << 10)}
    subprocess.run(command, env=os.environ | small_blocks, check=True, timeout=600)
