"""Counts what a stage needs beside its weights, its KV cache and its executor's process.

Working memory is a budget: each stage measures what its steps take, and keeps them within it. The
other sizes were measured with `scripts/check memory_limit`.
"""

from pxd.planning.model import ModelCost

_MIB = 1 << 20

BYTES_PER_HIDDEN_VALUE = 24 << 10
BYTES_PER_LOGIT = 256
"""These two allow steps of 100 to 300 tokens, at which a CPU is as fast as it gets."""
MIN_CPU_BYTES = 24 * _MIB
GPU_FACTOR = 4
MIN_GPU_BYTES = 512 * _MIB
"""A GPU needs steps of about a thousand tokens."""

HELPER_BYTES = 64 * _MIB
"""The base memory of the tokenizer and grammar processes."""
HELPER_BYTES_PER_TOKEN = 1200
"""The size of those processes' tables, per token of the vocabulary."""


def working_bytes(model: ModelCost) -> int:
    """The working memory that every device needs. The rest is in an offer's overhead."""
    return BYTES_PER_HIDDEN_VALUE * model.hidden_size + BYTES_PER_LOGIT * _vocab_size(model)


def working_bytes_on(model: ModelCost, kind: str) -> int:
    """The working memory of a stage on a kind of device."""
    if kind == "cpu":
        return max(working_bytes(model), MIN_CPU_BYTES)
    return max(GPU_FACTOR * working_bytes(model), MIN_GPU_BYTES)


def helper_bytes(model: ModelCost) -> int:
    """What the helper processes for a model take of the host's memory."""
    return HELPER_BYTES + HELPER_BYTES_PER_TOKEN * _vocab_size(model)


def _vocab_size(model: ModelCost) -> int:
    # `lm_head` takes two FLOPs for each of its vocabulary * hidden_size weights.
    return model.lm_head_flops // max(1, 2 * model.hidden_size)
