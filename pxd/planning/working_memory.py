"""Counts what a stage needs beside its weights, its KV cache and its executor's process.

Working memory is a budget: each stage measures what its steps take, and keeps them within it. The
other sizes were measured with `scripts/check memory_limit`.
"""

import math

from pxd.planning.model import Layout, MemoryKind, ModelCost
from pxd.wire import MAX_DRAFT_TOKENS

_MIB = 1 << 20

BYTES_PER_HIDDEN_VALUE = 24 << 10
BYTES_PER_LOGIT = 256
"""These two allow steps of 100 to 300 tokens, at which a CPU is as fast as it gets."""
MIN_CPU_BYTES = 24 * _MIB
GPU_FACTOR = 4
MIN_GPU_BYTES = 512 * _MIB
"""A GPU needs steps of about a thousand tokens."""
CACHE_FIRST_BYTES = 16 << 30
SPARE_SHARE = 1 / 32
MAX_GROWTH = 4
"""A card that has `CACHE_FIRST_BYTES` left beside all of a model's weights gives a share of the
rest to longer steps and larger batches. So a model that barely fits loses no context."""

BYTES_PER_ROOT_FLOP = 14
"""A token's activations in llama.cpp, per square root of a layer's FLOPs, which grows with its
widths. Simulated loads of Qwen, Gemma and gpt-oss took 10 to 14."""

HELPER_BYTES = 64 * _MIB
"""The base memory of the tokenizer and grammar processes."""
HELPER_BYTES_PER_TOKEN = 1200
"""The size of those processes' tables, per token of the vocabulary."""


def working_bytes(model: ModelCost) -> int:
    """The working memory that every device needs. The rest is in an offer's overhead."""
    return BYTES_PER_HIDDEN_VALUE * model.hidden_size + BYTES_PER_LOGIT * _vocab_size(model)


def working_bytes_on(model: ModelCost, kind: str, card_bytes: int = 0) -> int:
    """The working memory of a stage on a kind of device. A card offers `card_bytes` of its own."""
    if kind == "cpu":
        return max(working_bytes(model), MIN_CPU_BYTES)
    needed = max(GPU_FACTOR * working_bytes(model), MIN_GPU_BYTES)
    spare = max(0, card_bytes - model.total_bytes - CACHE_FIRST_BYTES)
    return min(needed + int(SPARE_SHARE * spare), MAX_GROWTH * needed)


def compute_buffer_bytes(model: ModelCost, layout: Layout, cells: int, kind: MemoryKind) -> int:
    """Estimate llama.cpp's buffers for a pass that attends to `cells` positions, rather high."""
    activations = BYTES_PER_ROOT_FLOP * math.isqrt(max(model.layer_flops, default=0))
    if kind == "cpu":
        # A stage scales its experts' outputs into a copy; see `llama_cpp/expert_scaling.py`.
        num_active = max((experts.active for experts in model.experts if experts), default=0)
        activations += 4 * model.hidden_size * num_active
    # A row of the float16 attention mask, and four hidden states in float32.
    inputs = 2 * cells + 16 * model.hidden_size
    if kind in ("metal", "integrated"):
        inputs *= 2  # The host's copy is in the same memory.
    logits = 4 * _vocab_size(model) * (max(layout.requests, MAX_DRAFT_TOKENS) + 1)
    # Experts in RAM are uploaded for a pass, up to two of a layer's three tensors at a time.
    layers = filter(None, model.experts if kind == "card" else ())
    uploads = max((experts.total * experts.bytes_each for experts in layers), default=0) * 2 // 3
    return layout.batch * (activations + inputs) + logits + uploads


def pinned_output_bytes(model: ModelCost, card_bytes: int) -> int:
    """What llama.cpp pins of the host's RAM for a stage on a card that offers `card_bytes`.

    It gets three quarters of the working memory, and a call's logits an eighth of that. With pxd's
    graph hook, it keeps room for four copies of them.
    """
    return working_bytes_on(model, "card", card_bytes) * 3 // 8 if model.gguf else 0


def helper_bytes(model: ModelCost) -> int:
    """What the helper processes for a model take of the host's memory."""
    return HELPER_BYTES + HELPER_BYTES_PER_TOKEN * _vocab_size(model)


def _vocab_size(model: ModelCost) -> int:
    # `lm_head` takes two FLOPs for each of its vocabulary * hidden_size weights.
    return model.lm_head_flops // max(1, 2 * model.hidden_size)
