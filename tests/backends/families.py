"""Tiny models of today's families, in float32, and what transformers computes with them.

Widths are tiny. Windows, the number of positions that indexers choose, rotary settings and the
kinds of layers are those of the real models.
"""

import copy
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors.torch import load_file, save_file
from transformers import AutoConfig
from transformers.utils.logging import disable_progress_bar

from tests.support.tiny_configs import CONFIGS, THREE_KINDS, YARN, Config
from tests.support.tiny_models import save_tokenizer
from tests.support.torch_models import MLX_VLM_ONLY, QWEN4_MOE, auto_class

LAYERS = 6


class Family(NamedTuple):
    architecture: str
    changes: Config = {}  # noqa: RUF012


_GEMMA4 = {
    "sliding_window": 1024,
    "layer_types": THREE_KINDS,
    "num_kv_shared_layers": 0,
    "hidden_size_per_layer_input": 0,
    "use_bidirectional_attention": "vision",
    "attention_k_eq_v": True,
    "global_head_dim": 32,
    "num_global_key_value_heads": 1,
    "final_logit_softcapping": 30.0,
}
_GEMMA4_EXPERTS = {"enable_moe_block": True, "num_experts": 4, "top_k_experts": 2}
_GPT_OSS = {
    "sliding_window": 128,
    "rope_theta": 150000,
    "rope_scaling": {"rope_type": "yarn", "factor": 32.0, "beta_fast": 32.0, "beta_slow": 1.0}
    | {"original_max_position_embeddings": 4096, "truncate": False},
}
_NEMOTRON = {
    "hybrid_override_pattern": "ME*M-*",
    "n_groups": 2,
    "time_step_limit": [0.0, 1e9],
    "time_step_min": 1e-7,  # transformers applies it to several tokens, but not to a single one.
}
_MINIMAX = {"model_type": "minimax_m2", "use_qk_norm": True, "shared_intermediate_size": 0}
# With few indexer heads, many positions score 0, and any of them may be chosen.
_GLM5 = {"index_topk": 2048, "index_n_heads": 16, "index_head_dim": 16}
_DEEPSEEK_V4 = {
    "sliding_window": 128,
    "index_topk": 512,
    "compress_rates": {"compressed_sparse_attention": 4, "heavily_compressed_attention": 128},
}

FAMILIES = {
    "Llama 3": Family("llama"),
    "Qwen3": Family("qwen3"),
    "Qwen3-Coder": Family("qwen3_moe"),
    "Qwen3.5, 3.6": Family("qwen3_5"),
    "Qwen3.5, 3.6 MoE": Family("qwen3_5_moe"),
    "gpt-oss": Family("gpt_oss", _GPT_OSS),
    "Gemma 4 31B": Family("gemma4", _GEMMA4),
    "Gemma 4 26B": Family("gemma4", _GEMMA4 | _GEMMA4_EXPERTS | {"moe_intermediate_size": 32}),
    "Nemotron 3": Family("nemotron_h", _NEMOTRON),
    "MiniMax M2": Family("minimax", _MINIMAX),
    "DeepSeek V3, Kimi K2": Family("deepseek_v3", {"rope_scaling": YARN}),
    "GLM-5": Family("glm_moe_dsa", _GLM5),
    "GLM-5.2": Family("glm_moe_dsa", _GLM5 | {"indexer_types": ["full", "shared"] * 3}),
    "GLM-5.3": Family("glm5_next", _GLM5),
    "DeepSeek V4": Family("deepseek_v4", _DEEPSEEK_V4),
    "Qwen3.8-Flash-Next": Family("qwen4_exp_text", {"indexer_budget": 2048, "indexer_n_heads": 16}),
}
"""The rows of the table in the executors' README."""

_MAMBA2 = {"mamba_n_heads": 4, "mamba_d_head": 32, "mamba_d_state": 16, "mamba_chunk_size": 64}
FURTHER = {
    "Qwen3-Next": Family("qwen3_next"),
    "LFM2": Family("lfm2"),
    "LFM2 MoE": Family("lfm2_moe"),
    "Granite 4": Family("granitemoehybrid", {"mamba_chunk_size": 64}),
    "Falcon-H1": Family("falcon_h1", {"mamba_chunk_size": 64}),
    "Kimi Linear": Family("kimi_linear", {"q_lora_rank": None, "first_k_dense_replace": 0}),
    "Jamba": Family("jamba"),
    # transformers saves its convolutions in thirds, also where they differ in size.
    "OLMo Hybrid": Family("olmo_hybrid", {"linear_num_key_heads": 4}),
    "Bamba": Family("llama", {"model_type": "bamba", "attn_layer_indices": [2, 5], **_MAMBA2}),
    "Zamba2": Family(
        "llama",
        {"model_type": "zamba2", "layers_block_type": ["mamba", "mamba", "hybrid"] * 2}
        | {"head_dim": 32, "chunk_size": 64, "tie_word_embeddings": True},
    ),
    "OLMo 3": Family("olmo3", {"sliding_window": 2048, "layer_types": THREE_KINDS}),
    "Mistral 7B": Family("llama", {"model_type": "mistral", "sliding_window": 2048}),
}
"""Each must be right, or refused."""


def _split_experts(file: Path) -> None:
    """Store gpt-oss's experts as in mlx-lm's copies: its makers publish them only in MXFP4."""
    tensors = load_file(file)
    for name in [name for name in tensors if ".experts." in name]:
        owner, _, projection = name.removesuffix("_bias").rpartition(".")
        suffix, tensor = "bias", tensors.pop(name)
        if tensor.ndim == 3:
            suffix, tensor = "weight", tensor.mT
        parts = {"down_proj": tensor}
        if projection == "gate_up_proj":
            parts = {"gate_proj": tensor[:, ::2], "up_proj": tensor[:, 1::2]}
        tensors |= {f"{owner}.{part}.{suffix}": one.contiguous() for part, one in parts.items()}
    save_file(tensors, file)


class Reference:
    """Saves a random model in `path` as its makers would, and keeps transformers' model of it.

    `adjust` may first change each parameter in place.
    """

    def __init__(
        self,
        family: Family,
        path: Path,
        executor: str = "mlx",
        adjust: Callable[[str, torch.Tensor], None] = lambda *_: None,
    ) -> None:
        configs = CONFIGS | MLX_VLM_ONLY | {"qwen4_moe_text": QWEN4_MOE}
        config = copy.deepcopy(configs[family.architecture])
        common = {"max_position_embeddings": 131072, "pad_token_id": 0}
        config.get("text_config", config).update(common | family.changes)
        made = AutoConfig.for_model(**copy.deepcopy(config))
        disable_progress_bar()
        torch.manual_seed(0)
        model = auto_class(made).from_config(made, dtype=torch.float32).eval().requires_grad_(False)
        for name, parameter in model.named_parameters():
            parameter.add_(0.1 * torch.randn_like(parameter))
            if family.architecture.startswith("gemma4") and "k_norm" in name:
                # Nothing else scales its attention, and rounding would then choose other experts.
                parameter.mul_(0.25)
            adjust(name, parameter)
        for name, table in model.named_buffers():
            if name.endswith("tid2eid"):  # the experts of each token
                scores = torch.rand(len(table), made.n_routed_experts)
                table.copy_(scores.topk(table.shape[1]).indices)
        # Qwen3.5's makers keep all experts in one tensor, as transformers' model does.
        model.save_pretrained(path, save_original_format=family.architecture != "qwen3_5_moe")
        saved = json.loads((path / "config.json").read_text())
        (path / "config.json").write_text(json.dumps(saved | config))
        save_tokenizer(path)
        if family.architecture == "gpt_oss" and executor == "mlx":
            _split_experts(path / "model.safetensors")
        self.path, self._model = path, model
        self.saved_config = saved  # as transformers 5 writes it, without the makers' older names
        self._known: dict[tuple[int, ...], NDArray[np.float32]] = {}

    def logprobs(self, prompt: Sequence[int], output: Sequence[int]) -> NDArray[np.float32]:
        """The distribution of each output token, ``(len(output), vocab)``, without any cache."""
        tokens = (*prompt, *output[:-1])
        if tokens not in self._known:
            logits = self._model(torch.tensor([tokens]), use_cache=False).logits[0]
            self._known[tokens] = logits.log_softmax(-1).numpy()
        return self._known[tokens][len(prompt) - 1 :]
