"""PyTorch reads the files that mlx-lm writes, whose tensors have other names and layouts."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")

import mlx.core as mx  # noqa: E402
from mlx.utils import tree_flatten  # noqa: E402
from mlx_lm.utils import load_model, quantize_model  # noqa: E402
from safetensors.torch import load_file, save_file  # noqa: E402
from transformers import AutoConfig, AutoModelForCausalLM  # noqa: E402

from pxd.executors.mlx.config import read_config  # noqa: E402
from tests.executors.rewritten import PROMPT, scores  # noqa: E402
from tests.tiny_configs import CONFIGS  # noqa: E402
from tests.tiny_models import save_tokenizer  # noqa: E402

WIDE = {"moe_intermediate_size": 64}
CHANGES: dict[str, dict[str, Any]] = {
    "gemma4": {
        **WIDE,
        "num_kv_shared_layers": 0,
        "hidden_size_per_layer_input": 0,
        "use_bidirectional_attention": "vision",
        "attention_k_eq_v": True,
        "num_global_key_value_heads": 1,
        "enable_moe_block": True,
        "num_experts": 4,
        "top_k_experts": 2,
    },
    "gpt_oss": {},
    "deepseek_v3": {**WIDE, "kv_lora_rank": 64, "qk_nope_head_dim": 32, "v_head_dim": 64},
    "qwen3_5_moe": WIDE,
    "nemotron_h": {**WIDE, "hybrid_override_pattern": "M*EM*E"},
    "qwen3_next": WIDE,
}


def make_original(family: str, directory: Path) -> dict[int, float]:
    """Save a model as its makers would. Returns transformers' log probabilities after `PROMPT`."""
    config = json.loads(json.dumps(CONFIGS[family]))
    config.get("text_config", config).update(CHANGES[family])
    torch.manual_seed(0)
    made = AutoConfig.for_model(**json.loads(json.dumps(config)))
    model = AutoModelForCausalLM.from_config(made, dtype=torch.float32).eval()
    with torch.no_grad():
        for parameter in model.parameters():  # also norms and biases, so that their layout matters
            parameter.add_(0.1 * torch.randn_like(parameter))
        wanted = model(torch.tensor([PROMPT]), use_cache=False).logits[0, -1].log_softmax(-1)
    # Qwen3.5's makers keep all experts in one tensor, as transformers' model does.
    model.save_pretrained(directory, save_original_format=family != "qwen3_5_moe")
    saved = json.loads((directory / "config.json").read_text())
    (directory / "config.json").write_text(json.dumps(saved | config))
    save_tokenizer(directory)
    if family == "gpt_oss":  # mlx-lm reads its experts only as published, with outputs first.
        tensors = load_file(directory / "model.safetensors")
        for name in [name for name in tensors if name.endswith("_proj")]:
            tensors[f"{name}.weight"] = tensors.pop(name).mT.contiguous()
        save_file(tensors, directory / "model.safetensors")
    return dict(enumerate(wanted.tolist()))


def convert(original: Path, directory: Path, bits: int | None) -> None:
    """Save mlx-lm's copy."""
    shutil.copytree(original, directory)
    model, _ = load_model(original, model_config=read_config(original))
    config = json.loads((original / "config.json").read_text())
    if bits:
        model, config = quantize_model(model, config, 32, bits)
    mx.save_safetensors(str(directory / "model"), dict(tree_flatten(model.parameters())))
    (directory / "config.json").write_text(json.dumps(config))


@pytest.mark.parametrize(
    ("family", "bits"),
    [
        *[(family, None) for family in ("gpt_oss", "deepseek_v3", "qwen3_5_moe", "qwen3_next")],
        *[(family, 4) for family in ("gpt_oss", "deepseek_v3", "gemma4", "nemotron_h")],
    ],
)
@pytest.mark.extended("qwen3_5", "gpt_oss-4")
def test_a_copy_of_mlx_lm_gives_the_same_logits(
    family: str, bits: int | None, tmp_path: Path
) -> None:
    wanted = make_original(family, tmp_path / "original")
    convert(tmp_path / "original", tmp_path / "copy", bits)
    if bits:
        wanted = scores(tmp_path / "copy", ["mlx"], [])
    got = scores(tmp_path / "copy", ["torch"], [3])
    assert got == pytest.approx({token: wanted[token] for token in got}, abs=2e-3)
