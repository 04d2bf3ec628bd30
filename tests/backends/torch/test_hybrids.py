"""Recurrent layers, windows and sparse layers on PyTorch, against transformers without a cache."""

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from pxd.executors import protocol
from pxd.executors.protocol import ExecutorError, LoadSpec, StepRejected
from pxd.request_options import SamplingParams
from tests.backends.pipeline import Pipeline, new_engine
from tests.support.markers import extended_except

torch = pytest.importorskip("torch")

from safetensors.torch import load_file, save_file  # noqa: E402
from transformers import AutoModelForCausalLM  # noqa: E402
from transformers.integrations.hub_kernels import use_kernel_func_from_hub_with_fallback  # noqa: E402
from transformers.models.lfm2 import modeling_lfm2  # noqa: E402

from pxd.backends.torch import (  # noqa: E402
    paged_attention,
    recurrent,
    split_attention,
)
from pxd.backends.torch.describe import describe  # noqa: E402
from tests.support.torch_models import make_torch_model  # noqa: E402

LAYERS = 6
TEXTS = {request: [(7 * n * request + n * n) % 250 for n in range(80)] for request in (1, 2, 3)}
SCORED = dict.fromkeys(TEXTS, SamplingParams(temperature=0, logprobs=5))
CHANGES: dict[str, dict[str, Any]] = {
    "nemotron_h": {
        "hybrid_override_pattern": "ME*M-*",
        "chunk_size": 8,
        # transformers applies this to several tokens, but not to a single one.
        "time_step_limit": [0.0, 100.0],
    },
    "glm_moe_dsa": {
        "indexer_types": ["full", "full", "shared", "full", "full", "shared"],
        "index_n_heads": 32,  # With few, many positions score 0, and any of them may be chosen.
        "head_dim": 16,
    },
}


class Compared:
    """A pipeline whose every sample is compared with transformers."""

    def __init__(self, path: Path) -> None:
        own = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
        with torch.inference_mode():
            logits = own(torch.tensor([*TEXTS.values()]), use_cache=False).logits
        self.wanted = dict(zip(TEXTS, logits.log_softmax(-1).numpy(), strict=True))
        self._path = path

    def load(self, cuts: Sequence[int]) -> "Compared":
        self.pipeline = Pipeline.load(self._path, LAYERS, cuts, kinds=["torch"])
        return self

    def step(self, *rows: tuple[int, int, int, int], **kwargs: Any) -> None:
        """Run rows of (request, start, end, num_samples)."""
        made = [(request, a, TEXTS[request][a:b], samples) for request, a, b, samples in rows]
        places = [(request, n) for request, _, b, samples in rows for n in range(b - samples, b)]
        found = self.pipeline.step(made, SCORED, **kwargs)
        for (request, position), sampled in zip(places, found, strict=True):
            for token, score in sampled.logprobs.top:
                assert score == pytest.approx(self.wanted[request][position, token], abs=2e-3)

    def mixed_batches(self) -> None:
        self.step((1, 0, 20, 1), (2, 0, 1, 1))
        self.step((2, 1, 2, 1), (3, 0, 2, 0), (3, 2, 3, 0), (3, 3, 5, 1), (1, 20, 21, 1))
        self.step((1, 21, 22, 1), (2, 2, 37, 1), (3, 5, 6, 1))
        for engine in self.pipeline.engines:
            engine.probe()
        self.step((3, 6, 7, 1), (1, 22, 23, 1), (2, 37, 38, 1))
        # Two of four draft tokens are rejected, and then all of them.
        self.pipeline.step([(1, 23, [*TEXTS[1][23:26], 9, 9], 5)])
        self.step((1, 26, 27, 1), (2, 38, 39, 1))
        self.pipeline.step([(2, 39, [TEXTS[2][39], 9, 9], 3)])
        self.step((2, 40, 44, 4), (1, 27, 28, 1))
        self.step((2, 44, 45, 1))
        # As after a preemption.
        self.step((1, 0, 30, 1), releases=[1])


def make(architecture: str, directory: Path) -> Path:
    return make_torch_model(architecture, directory / "model", **CHANGES.get(architecture, {}))


@pytest.mark.parametrize(
    ("architecture", "cuts"),
    extended_except(
        [
            ("qwen3_5", []),
            ("qwen3_5_moe", [2, 3]),  # The first stage has no attention, the second no state.
            ("nemotron_h", [1, 2]),  # The second stage has neither.
            ("lfm2", [1, 4]),
            ("falcon_h1", [1, 4]),  # Each layer has both.
            ("glm_moe_dsa", [1, 3]),
            ("gemma3_text", [2, 3]),  # The first stage has only windows.
            ("gpt_oss", []),
        ],
        "qwen3_5",
        "qwen3_5_moe",
        "gpt_oss",
    ),
)
def test_logits_are_those_of_transformers(
    tmp_path: Path, architecture: str, cuts: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recurrent, "MAX_TOKENS", 17)
    monkeypatch.setattr(recurrent, "MAX_DECODES", 2)
    monkeypatch.setattr(protocol, "DEFAULT_SCRATCH_BYTES", 200)
    monkeypatch.setattr(paged_attention, "INDEXER_BYTES_PER_PAIR", 1)
    monkeypatch.setattr(split_attention, "MIN_KEYS", 29)
    Compared(make(architecture, tmp_path)).load(cuts).mixed_batches()


def test_splits_keep_layers_with_a_shared_indexer_together(tmp_path: Path) -> None:
    assert describe(make("glm_moe_dsa", tmp_path)).splits == (1, 3, 4)


@pytest.mark.parametrize(
    ("outer", "inner", "prefix"),
    [
        ("qwen3_5", "qwen3_5", "model.language_model."),
        ("kimi_k25", "deepseek_v3", "language_model.model."),
        ("mistral3", "llama", "language_model.model."),
    ],
)
def test_the_language_model_of_a_multimodal_checkpoint_is_served(
    tmp_path: Path, outer: str, inner: str, prefix: str
) -> None:
    path = make(inner, tmp_path)
    compared = Compared(path)
    tensors = {
        name.replace("language_model.", "").replace("model.", prefix): tensor
        for name, tensor in load_file(path / "model.safetensors").items()
    }
    others = {"vision_tower.pos_embed.weight": torch.ones(2), "mtp.fc.weight": torch.ones(2)}
    save_file(tensors | others, path / "model.safetensors", {"format": "pt"})
    config = json.loads((path / "config.json").read_text())
    wrapped = {"model_type": outer, "text_config": config.get("text_config", config)}
    (path / "config.json").write_text(json.dumps(wrapped))
    compared.load([4]).step((1, 0, 20, 1))


def test_gpu_only_hub_kernels_are_not_called_on_cpu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def on_a_gpu_only(*_: Any, **__: Any) -> None:
        raise AssertionError("no GPU")

    monkeypatch.setitem(sys.modules, "kernel", SimpleNamespace(convolve=on_a_gpu_only))
    prefer_kernel = use_kernel_func_from_hub_with_fallback("convolve", "kernel")
    monkeypatch.setattr(
        modeling_lfm2, "causal_conv1d_fn", prefer_kernel(modeling_lfm2.causal_conv1d_fn)
    )
    assert Pipeline.load(make("lfm2", tmp_path), LAYERS, kinds=["torch"]).generate([1, 2, 3], 1)


def test_a_mixer_that_forgets_its_state_between_chunks_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As Jamba's does in transformers 5.23."""
    monkeypatch.setattr(recurrent.MixerCache, "get_recurrent_state", lambda *_, **__: None)
    with pytest.raises(ExecutorError, match="layer 0 of qwen3_5_text differs"):
        Pipeline.load(make("qwen3_5", tmp_path), LAYERS, kinds=["torch"])


def test_blocks_and_the_state_of_all_requests_fit_into_the_budget(tmp_path: Path) -> None:
    engine, budget = new_engine("torch"), 300_000
    spec = LoadSpec(path=str(make("qwen3_5", tmp_path)), start=0, end=LAYERS, kv_bytes=budget)
    info = engine.load(spec, lambda _: None)
    pipeline = Pipeline([engine])
    pipeline.step([(request, 0, [1, 2], 1) for request in range(info.capabilities.max_requests)])
    cache = engine.runner.kv_cache
    states = [one for state in cache.states.values() for one in state.values()]
    held = [
        tensor for tensors in (*states, cache.keys, cache.values) for tensor in tensors.values()
    ]
    spare = cache.spec.block_bytes  # for health checks
    held_bytes = sum(one.untyped_storage().nbytes() for one in held) - spare
    checkpoint_bytes = info.capabilities.num_checkpoints * (
        cache.spec.state_bytes + cache.spec.block_bytes
    )
    assert 0.9 * budget < held_bytes + checkpoint_bytes <= budget
    with pytest.raises(StepRejected, match="room for the state of"):
        pipeline.step([(info.capabilities.max_requests, 0, [1, 2], 1)])
    pipeline.release(range(info.capabilities.max_requests))
    assert not cache.states
