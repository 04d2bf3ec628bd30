"""The families that are tested on SGLang, and their reference outputs."""

from pathlib import Path

from pxd.cluster.records import FastPath
from tests.executors.families import FAMILIES, Family, Reference

KV_BYTES = 4 << 20
WITH_GRAPHS = (FastPath("cuda-graphs", ""),)


def make_reference(family: Family, path: Path) -> Reference:
    return Reference(family, path, "sglang")


_MINIMAX = {"scoring_func": "sigmoid", "use_routing_bias": True, "qk_norm_type": "per_layer"}
OTHERS = {
    "deepseek_v3": FAMILIES["DeepSeek V3, Kimi K2"],
    "glm4_moe": Family("glm4_moe"),
    "glm4_moe_lite": Family("glm4_moe_lite"),
    "llama": FAMILIES["Llama 3"],
    "minimax_m2": Family("minimax", FAMILIES["MiniMax M2"].changes | _MINIMAX),
    "mistral": Family("llama", {"model_type": "mistral", "sliding_window": None}),
    "mixtral": Family("mixtral"),
    "qwen2": Family("qwen2"),
    "qwen3_moe": FAMILIES["Qwen3-Coder"],
}
