"""Adapters merged into the demo model, against mlx-lm and against what PEFT's papers say."""

import json
import math
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
import pytest
from mlx.utils import tree_flatten, tree_unflatten

from pxd.backends.merge_worker import sample_mlx_weights
from pxd.models import DEMO_DIRECTORY
from pxd.models.errors import ModelError
from pxd.models.lora.merge_adapter import merge
from pxd.models.template_files import read_templates
from tests.models.adapters import RANK, write_mlx, write_peft
from tests.support.tiny_models import make_in_process

QUERY = "model.layers.1.self_attn.q_proj"
DOWN = "model.layers.1.mlp.down_proj"


def weights(directory: Path) -> dict[str, mx.array]:
    return dict(mx.load(str(directory / "model.safetensors")))


def values(directory: Path, name: str) -> np.ndarray:
    return np.array(weights(directory)[name].astype(mx.float32)).astype(np.float64)


def fused_by_mlx_lm(model: Path, adapter: Path) -> dict[str, mx.array]:
    """As `mlx_lm.fuse` does it."""
    from mlx_lm.tuner.utils import load_adapters
    from mlx_lm.utils import load_model

    network, _ = load_model(model, lazy=True, strict=False)
    network = load_adapters(network, str(adapter))
    modules = network.named_modules()
    fused = [(name, module.fuse()) for name, module in modules if hasattr(module, "fuse")]
    network.update_modules(tree_unflatten(fused))
    return dict(tree_flatten(network.parameters()))


def is_same(one: mx.array, other: mx.array) -> bool:
    """Sums that were made in another order may be rounded to the next number, once in a while."""
    differ = mx.sum(one != other).item()
    return bool(differ <= one.size / 1000 and mx.allclose(one, other, atol=2**-8).item())


def copied(model: Path, adapter: Path, target: Path) -> Path:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("pxd.models.lora.write_tasks.SLICE_ELEMENTS", 10_000)
        shares = list(merge(model, adapter, target, sample_mlx_weights, lambda *_: 3))
    assert shares == sorted(shares)
    assert shares[-1] == 1
    return target


@pytest.mark.slow
@pytest.mark.parametrize("keys", [None, ["self_attn.q_proj", "model.embed_tokens"]])
def test_merged_weights_match_mlx_lm_fuse(tmp_path: Path, keys: list[str] | None) -> None:
    adapter = write_mlx(tmp_path / "a", DEMO_DIRECTORY, keys=keys)
    ours = weights(copied(DEMO_DIRECTORY, adapter, tmp_path / "b"))
    theirs, before = fused_by_mlx_lm(DEMO_DIRECTORY, adapter), weights(DEMO_DIRECTORY)
    assert ours.keys() == theirs.keys()
    assert [name for name in ours if not is_same(ours[name], theirs[name])] == []
    changed = [name for name in ours if not mx.array_equal(ours[name], before[name])]
    assert len(changed) == (3 if keys else 14)


def test_merge_matches_mlx_lm_for_stacked_and_separate_experts(tmp_path: Path) -> None:
    """mlx-lm stacks them; files from elsewhere have each on its own."""
    stacked = make_in_process("qwen3_moe", tmp_path / "stacked", dtype="bfloat16")
    apart = Path(shutil.copytree(stacked, tmp_path / "apart"))
    divided: dict[str, mx.array] = {}
    for name, value in weights(stacked).items():
        if ".switch_mlp." in name:
            for number, own in enumerate(value):
                divided[name.replace("switch_mlp", f"experts.{number}")] = own
        else:
            divided[name] = value
    mx.save_safetensors(str(apart / "model.safetensors"), divided)
    adapter = write_mlx(tmp_path / "a", stacked)
    theirs = fused_by_mlx_lm(stacked, adapter)
    ours = weights(copied(stacked, adapter, tmp_path / "b"))
    assert [name for name in ours if not is_same(ours[name], theirs[name])] == []
    ours = weights(copied(apart, adapter, tmp_path / "c"))
    gate = "model.layers.1.mlp.{}.gate_proj.weight"
    merged = mx.stack(
        [ours[gate.format(f"experts.{n}")] for n in range(len(theirs[gate.format("switch_mlp")]))]
    )
    assert is_same(merged, theirs[gate.format("switch_mlp")])


def test_dora_merge_scales_row_norms_to_learned_magnitudes(tmp_path: Path) -> None:
    adapter = write_mlx(tmp_path / "a", DEMO_DIRECTORY, kind="dora")
    ours = values(
        copied(DEMO_DIRECTORY, adapter, tmp_path / "b"), f"model.layers.7.{DOWN[15:]}.weight"
    )
    learned = mx.load(str(adapter / "adapters.safetensors"))[f"model.layers.7.{DOWN[15:]}.m"]
    assert np.allclose(np.linalg.norm(ours, axis=1), np.array(learned), rtol=1e-3)


def test_peft_merge_applies_dora_rslora_patterns_and_adapter_tokenizer(tmp_path: Path) -> None:
    inner = "base_model.model."
    shapes = {
        f"{inner}{QUERY}.lora_A.weight": (RANK, 128),
        f"{inner}{QUERY}.lora_B.weight": (128, RANK),
        f"{inner}{QUERY}.lora_magnitude_vector": (128,),
        f"{inner}{DOWN}.lora_A.weight": (2, 256),
        f"{inner}{DOWN}.lora_B.weight": (128, 2),
        f"{inner}{DOWN}.lora_magnitude_vector": (128,),
        f"{inner}model.norm.weight": (128,),
    }
    adapter = tmp_path / "a"
    found = write_peft(
        adapter,
        shapes,
        use_dora=True,
        use_rslora=True,
        rank_pattern={"down_proj": 2},
        alpha_pattern={r"layers\.1\.self_attn\.q_proj": 3},
        modules_to_save=["norm"],
    )
    (adapter / "tokenizer.json").write_text("{}")
    copy = copied(DEMO_DIRECTORY, adapter, tmp_path / "b")
    for module, scale in ((QUERY, 3 / RANK**0.5), (DOWN, 8 / 2**0.5)):
        left, right = (found[f"{inner}{module}.lora_{part}.weight"] for part in "BA")
        expected = values(DEMO_DIRECTORY, f"{module}.weight") + scale * (left @ right)
        lengths = found[f"{inner}{module}.lora_magnitude_vector"]
        expected *= (lengths / np.linalg.norm(expected, axis=1))[:, None]
        assert np.allclose(values(copy, f"{module}.weight"), expected, rtol=2**-8, atol=1e-6)
    assert np.array_equal(values(copy, "model.norm.weight"), found[f"{inner}model.norm.weight"])
    # The adapter's tokenizer takes the place of the model's, and all of it.
    assert (copy / "tokenizer.json").read_text() == "{}"
    assert json.loads((copy / "tokenizer_config.json").read_text()).keys() == {"chat_template"}
    assert read_templates(copy) == read_templates(DEMO_DIRECTORY)
    assert (copy / "config.json").exists()


PAIR = {f"{QUERY}.lora_A.weight": (RANK, 128), f"{QUERY}.lora_B.weight": (128, RANK)}


def test_changes_below_the_precision_of_the_weights_are_kept_on_average(tmp_path: Path) -> None:
    found = write_peft(tmp_path / "a", PAIR, lora_alpha=RANK / 2000)
    wanted = found[f"{QUERY}.lora_B.weight"] @ found[f"{QUERY}.lora_A.weight"] / 2000
    one, other = (copied(DEMO_DIRECTORY, tmp_path / "a", tmp_path / name) for name in "bc")
    before, after, again = (values(at, f"{QUERY}.weight") for at in (DEMO_DIRECTORY, one, other))
    assert np.vdot(after - before, wanted) / np.vdot(wanted, wanted) == pytest.approx(1, abs=0.05)
    assert np.allclose(after, before + wanted, rtol=2**-7, atol=1e-9)
    assert np.array_equal(after, again)


@pytest.mark.parametrize(
    ("shapes", "changes", "words"),
    [
        (PAIR, {"peft_type": "LOHA"}, "of the kind 'LOHA'"),
        (PAIR, {"layer_replication": [[0, 4], [2, 8]]}, "cannot merge: layer_replication"),
        (PAIR, {"alora_invocation_tokens": [1]}, "cannot merge: alora_invocation_tokens"),
        (PAIR, {"init_lora_weights": "pissa"}, "'pissa' changed the model's own weights"),
        (PAIR, {"r": 8}, "does not have the rank 8"),
        (PAIR, {"r": "many"}, "is damaged: Expected `int`"),
        (PAIR, {"use_dora": True}, "lacks magnitudes"),
        (PAIR, {"lora_alpha": math.nan}, "weights that are not finite"),
        ({f"{QUERY}.lora_A.weight": (RANK, 128)}, {}, "has lora_A, which pxd cannot merge"),
        (PAIR | {f"{QUERY}.lora_E": (4,)}, {}, f"does not match the model: {QUERY}.lora_E; it was"),
        (PAIR | {f"{QUERY}.bias": (128,)}, {}, "trained for acme/other"),
        (PAIR | {"a.lora_A.weight": (4, 8), "a.lora_B.weight": (8, 4)}, {}, "model: a.weight"),
        (PAIR | {"model.norm.weight": (64,)}, {}, r"model.norm.weight, which has the shape \(128,"),
        (PAIR | {"norm.weight": (128,), "model.norm.weight": (128,)}, {}, "norm.weight twice"),
        (
            PAIR | {"model.embed_tokens.weight": (752, 128)},
            {},
            "embed_tokens.weight, to which.*tied",
        ),
        (PAIR | {"lm_head.weight": (752, 128)}, {}, "^it trains lm_head.*tied.*merge_and_unload"),
        (PAIR | {"model.embed_tokens.weight": (760, 128)}, {}, "from 752 to 760 tokens; merge it"),
        (PAIR | {"score.weight": (2, 128)}, {}, "a head for classification"),
        (PAIR, {"trainable_token_indices": [5]}, "trainable_token_indices; merge it"),
        (PAIR | {"model.embed_tokens.weight": (760, 64)}, {}, "trained for acme/other"),
        ({}, {}, "it is empty"),
    ],
)
def test_merge_rejects_unsupported_or_mismatched_adapter_with_reason(
    tmp_path: Path, shapes: Mapping[str, tuple[int, ...]], changes: dict[str, Any], words: str
) -> None:
    write_peft(tmp_path / "a", shapes, **changes)
    with pytest.raises(ModelError, match=words):
        list(merge(DEMO_DIRECTORY, tmp_path / "a", tmp_path / "b", sample_mlx_weights))


def test_merge_rejects_quantized_base_model_and_full_fine_tune(tmp_path: Path) -> None:
    adapter = write_mlx(tmp_path / "a", DEMO_DIRECTORY)
    model = Path(shutil.copytree(DEMO_DIRECTORY, tmp_path / "model"))
    config = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(config | {"quantization": {"bits": 4}}))
    with pytest.raises(ModelError, match="use the original model"):
        list(merge(model, adapter, tmp_path / "b", sample_mlx_weights))
    full = json.loads((adapter / "adapter_config.json").read_text()) | {"fine_tune_type": "full"}
    (adapter / "adapter_config.json").write_text(json.dumps(full))
    with pytest.raises(ModelError, match=r"mlx_lm\.fuse"):
        list(merge(DEMO_DIRECTORY, adapter, tmp_path / "b", sample_mlx_weights))
