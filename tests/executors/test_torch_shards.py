"""Groups of PyTorch's shards give what one node does: a sample of `scripts/families --groups`, and
what only this executor has."""

import threading
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from safetensors.torch import load_file, save_file
from transformers import LlamaConfig

from pxd.executors.backends import Backend
from pxd.executors.protocol import ExecutorError
from pxd.executors.torch import loader
from pxd.models.describe import describe_files
from pxd.wire import ModelVariant
from tests.executors import test_mlx_layout
from tests.executors.cuda_double import pretend_cuda
from tests.executors.families import Family, Reference
from tests.executors.family_matrix import text
from tests.executors.group_matrix import WIDE, cases, quantize, with_four_kv_heads
from tests.executors.shard_cases import TOLERANCE, logits
from tests.executors.stored_formats import FORMATS
from tests.executors.test_formats import CASES
from tests.executors.thread_group import load_groups
from tests.tiny_configs import FULL, SLIDING
from tests.torch_models import make_torch_model
from tests.vision_models import make_vision_model

pytestmark = pytest.mark.slow

PROMPT = text(0, 12)


def compare(path: Path, shares: tuple[int, ...] = (), **spec: Any) -> tuple[float, Any, Any]:
    """The difference of a group from one node; then the group, and that node's engine."""
    layers = describe_files(path).layers
    shares = shares or (1, Backend("torch").describe(path).sharding.units - 1)
    alone, group = (load_groups(path, (0, layers), "torch", [own], **spec) for own in ((), shares))
    return abs(logits(group) - logits(alone)).max(), group.engines[0], alone.engines[0]


def weight_bytes(module: torch.nn.Module) -> int:
    return sum(weight.nbytes for weight in module.parameters())


def layer_bytes(engine: Any) -> int:
    return sum(map(weight_bytes, engine.runner.stage.own_layers.values()))


def test_a_hybrid_with_shared_experts_as_a_later_stage(tmp_path: Path) -> None:
    layers = {"num_hidden_layers": 3, "full_attention_interval": 3}
    reference = Reference(with_four_kv_heads(Family("qwen3_5_moe", layers)), tmp_path)
    sharding = Backend("torch").describe(tmp_path).sharding
    assert (sharding.units, sharding.replicated_kv, sharding.replicated_state) == (4, False, True)
    pipeline = load_groups(tmp_path, (0, 1, 3), "torch", [(), (1, 3)])
    group: Any = pipeline.engines[1]
    pipeline.start()
    pipeline.run([[1]], 1)
    logits = 1, group.runner.config.vocab_size
    assert group.collectives[1].shapes == [*[(1, 64)] * 3, logits]  # two MLPs and one attention
    for case, error in cases(reference, pipeline):
        assert error < TOLERANCE, case


def test_ranks_hold_their_shares_and_add_biases_once(tmp_path: Path) -> None:
    biases = {"attention_bias": True, "mlp_bias": True, "tie_word_embeddings": True}
    Reference(Family("llama", WIDE | biases), tmp_path)
    error, group, alone = compare(tmp_path, (1, 2, 1), variant=ModelVariant(kv_bits=8))
    assert error < 0.01  # A value that is rounded otherwise changes by a step of 8 bits.
    description = Backend("torch").describe(tmp_path)
    replicated = sum(description.sharding.replicated_bytes)
    divided = sum(description.layer_bytes) - replicated
    for engine, share in zip(group.ranks, (1 / 4, 1 / 2, 1 / 4), strict=True):
        assert layer_bytes(engine) == pytest.approx(replicated + share * divided, rel=0.01)
        caches = engine.runner.kv_cache, alone.runner.kv_cache
        assert caches[0].block_format().nbytes == share * caches[1].block_format().nbytes
        heads = (each.runner.stage.model.lm_head for each in (engine, alone))
        assert weight_bytes(next(heads)) == pytest.approx(
            share * weight_bytes(next(heads)), rel=0.02
        )
    with pytest.raises(ExecutorError, match="shares of 3 units, but it has 4"):
        load_groups(tmp_path, (0, 2), "torch", [(1, 2)])


@pytest.mark.parametrize("number", range(len(CASES)), ids=[name for name, _ in CASES])
@pytest.mark.extended("6 and 8 bits2]", "desc_act")
def test_quantised_weights_are_cut(number: int, tmp_path: Path) -> None:
    _, form = CASES[number]
    architecture = ("qwen3", "qwen3_moe")[number % 2]
    path = quantize(make_torch_model(architecture, tmp_path / "base", **WIDE), form)
    error, group, alone = compare(path)
    assert error < 10 * TOLERANCE  # These weights are large.
    assert sum(map(layer_bytes, group.ranks)) < 1.1 * layer_bytes(alone)


def test_attention_with_one_kv_head_is_replicated_and_not_summed(tmp_path: Path) -> None:
    sizes = WIDE | {"num_key_value_heads": 1, "num_hidden_layers": 1}
    path = quantize(make_torch_model("llama", tmp_path / "base", **sizes), FORMATS["AWQ"][0])
    assert Backend("torch").describe(path).sharding.replicated_kv
    assert compare(path)[0] < 10 * TOLERANCE


@pytest.mark.parametrize("bits", [None, 4])
@pytest.mark.parametrize("family", ["qwen3_5_moe", "gemma4", "deepseek_v3", "nemotron_h"])
@pytest.mark.extended
def test_copies_of_mlx_lm(
    family: str, bits: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wider = dict.fromkeys(("moe_intermediate_size", "shared_expert_intermediate_size"), 128)
    monkeypatch.setitem(test_mlx_layout.CHANGES, family, test_mlx_layout.CHANGES[family] | wider)
    test_mlx_layout.make_original(family, tmp_path / "original")
    test_mlx_layout.convert(tmp_path / "original", tmp_path / "copy", bits)
    assert compare(tmp_path / "copy")[0] < TOLERANCE


@pytest.mark.extended
def test_experts_that_are_stored_transposed(tmp_path: Path) -> None:
    file = make_vision_model("qwen3_vl_moe", tmp_path) / "model.safetensors"
    tensors = load_file(file)
    for name in [name for name in tensors if name.endswith("experts.down_proj")]:
        wide = tensors[name].shape[1] > tensors[name].shape[2]
        tensors[name] = tensors[name].mT.contiguous() if wide else tensors[name]
    save_file(tensors, file)
    assert compare(file.parent)[0] < TOLERANCE


@pytest.mark.parametrize("architecture", ["qwen3", "qwen3_moe"])
@pytest.mark.extended("qwen3]")
def test_a_gpu_and_a_cpu_make_the_same_all_reduces(
    architecture: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the CPU fuses its layers. All experts are chosen, so rounding chooses none."""
    Reference(Family(architecture, WIDE | {"num_experts_per_tok": 4}), base := tmp_path / "base")
    tensors = load_file(file := base / "model.safetensors")
    save_file({name: tensor.bfloat16() for name, tensor in tensors.items()}, file)
    config = (base / "config.json").read_text()
    (base / "config.json").write_text(config.replace('"float32"', '"bfloat16"'))
    path = quantize(base, FORMATS["AWQ"][0])
    alone, here = load_groups(path, (0, 2), "torch", [()]), threading.current_thread()
    devices = {True: torch.device("cuda", 0), False: torch.device("cpu")}
    monkeypatch.setattr(
        loader, "choose_device", lambda: devices[threading.current_thread() is here]
    )
    alone.start()
    with pretend_cuda():
        grouped = load_groups(path, (0, 2), "torch", [(3, 1)])
        assert [path.name for path in grouped.infos[0].fast_paths if path.reason] == []
        grouped.start()
        (found,) = grouped.run([PROMPT], 1)
    (wanted,) = alone.run([PROMPT], 1)
    both = dict(found.top[0]).keys() & dict(wanted.top[0]).keys()
    assert len(both) > 15
    assert max(abs(dict(found.top[0])[n] - dict(wanted.top[0])[n]) for n in both) < 0.1


def test_kv_that_is_not_divided_is_found_behind_sliding_windows(tmp_path: Path) -> None:
    layers = {"num_hidden_layers": 2, "layer_types": [SLIDING, FULL], "sliding_window": 8}
    assert (
        Backend("torch")
        .describe(make_torch_model("olmo3", tmp_path, **layers))
        .sharding.replicated_kv
    )


def test_a_plan_that_cannot_be_right_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """OLMo 2 normalises all heads together, so Llama's plan does not fit it."""
    path = make_torch_model("olmo2", tmp_path, num_hidden_layers=1)
    assert Backend("torch").describe(path).sharding.replicated_kv
    for plan, reason in (
        (LlamaConfig.base_model_tp_plan, "olmo2 is incomplete"),
        (None, "no plan"),
    ):
        monkeypatch.setattr("transformers.Olmo2Config.base_model_tp_plan", plan)
        sharding = Backend("torch").describe(path).sharding
        assert not sharding.units
        assert reason in sharding.refusal
