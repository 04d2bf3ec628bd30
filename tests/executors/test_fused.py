"""Layers with fewer operations: the results of transformers' own, with windows and biases."""

from typing import Any

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from pxd.engine.blocks import blocks_for
from pxd.executors.runner import ForwardBatch
from pxd.executors.torch.attention import NAME, UncachedAttention, attention_backend
from pxd.executors.torch.cpu.fused import FusedAttention, fuse
from pxd.executors.torch.cpu.kernel_layer import MAX_CONTEXT_LEN, KernelLayer
from pxd.executors.torch.cpu.linear import KernelLinear
from pxd.executors.torch.kv_cache import TorchKVCache
from pxd.executors.torch.paged_attention import PagedAttention
from pxd.wire import Row

CPU = torch.device("cpu")
WINDOWS = {"use_sliding_window": True, "max_window_layers": 1, "sliding_window": 4}
SMALL = {
    "vocab_size": 50, "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 2,
    "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 16,
}  # fmt: skip


@pytest.mark.parametrize(
    ("kind", "more"),
    [
        ("llama", {"attention_bias": True, "sliding_window": 4}),  # which Llama's layers ignore
        ("mistral", {"sliding_window": 4}),
        ("qwen2", WINDOWS),
        ("qwen3", WINDOWS),
    ],
)
@pytest.mark.parametrize("weights", ["float32", "16 bits"])
def test_results_are_those_of_the_models_own_layers(
    kind: str, more: dict[str, Any], weights: str
) -> None:
    has_kernels = weights == "16 bits"
    torch.manual_seed(0)
    config = AutoConfig.for_model(kind, **SMALL, **more)
    model = AutoModelForCausalLM.from_config(config, attn_implementation=NAME, dtype=torch.float32)
    model.eval().requires_grad_(False)
    for parameter in model.parameters():
        parameter.copy_((parameter + 0.3 * torch.randn_like(parameter)).bfloat16())
    for layer in model.model.layers.modules():
        if has_kernels and isinstance(layer, torch.nn.Linear):
            layer.weight.div_(4)  # Larger scores would amplify the rounding of keys.

    def logits(backend: Any, begin: int, end: int) -> torch.Tensor:
        places = torch.arange(begin, end)[None]
        with torch.inference_mode(), attention_backend(backend):
            return model(places % 50, position_ids=places, past_key_values=backend).logits[0]

    # Kernel layers attend in one way in the second of these chunks, and in another in the rest.
    chunks, blocks = (
        [(0, 12), (12, MAX_CONTEXT_LEN + 1), (MAX_CONTEXT_LEN + 1, MAX_CONTEXT_LEN + 2)],
        blocks_for(MAX_CONTEXT_LEN + 2),
    )
    wanted = logits(passing := UncachedAttention(), 0, MAX_CONTEXT_LEN + 2)
    for name, layer in model.named_modules():
        if has_kernels and isinstance(layer, torch.nn.Linear):
            layer.weight.data = layer.weight.to(
                torch.half if "1.mlp.up" in name else torch.bfloat16
            )
            layer.__class__ = KernelLinear
    fuse(model)
    for layer in model.model.layers:
        assert isinstance(
            layer.forward if has_kernels else layer.self_attn, KernelLayer | FusedAttention
        )
    pool = TorchKVCache(
        passing.shapes, blocks, torch.float16 if has_kernels else torch.float32, CPU
    )
    found = [
        logits(
            PagedAttention(pool, ForwardBatch.build([Row(0, a, b - a, 0)], [range(blocks)])), a, b
        )
        for a, b in chunks
    ]
    torch.testing.assert_close(
        torch.cat(found), wanted, rtol=1e-3, atol=0.02 if has_kernels else 1e-3
    )
