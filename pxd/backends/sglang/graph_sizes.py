"""Chooses the batch sizes for which a stage captures CUDA graphs. This needs no SGLang.

A capture that runs out of memory costs all graphs, and SGLang never frees their buffers. So the
sizes are settled before the first capture.
"""

from typing import Any

from pxd.backends.sglang.passes import MAX_SEQS
from pxd.units import cdiv

GRAPH_BATCH_SIZES = [1, 2, 4, 8, 16, 24, 32, 48, 64, 80, 96, 112, MAX_SEQS]
"""A decode batch is padded to the next of these sizes. A larger one runs without a graph."""
RESERVED_BYTES = 300 << 20
"""The part of SGLang's `gpu_overhead` that is for graphs."""
BYTES_PER_POSITION = 8
"""A row's table of KV slots spans the whole context. Triton's is the largest."""
BYTES_PER_LOGIT = 4
ACTIVATION_BYTES = 1 << 20
"""An estimate of a row's other tensors, which all graphs share."""
MIN_KV_SPLITS = 8
MIN_SPLIT_TOKENS = 32
"""Into how many parts Triton divides a row's context at least, and how short they may get."""


def estimate_attention_bytes(config: Any, context: int, multiprocessors: int) -> int:
    """Return what Triton's decoding keeps for a row: a float32 result for each head and each part
    of the context. With latent attention (MLA), there is a part for each of `multiprocessors`.

    Each width of heads has a buffer, and Gemma 4 has two. Other attention backends keep less.
    """
    layers = config.per_layer_config
    return sum({_count_buffer_bytes(layer, context, multiprocessors) for layer in layers})


def _count_buffer_bytes(layer: Any, context: int, multiprocessors: int) -> int:
    heads: int = layer.num_attention_heads
    splits = MIN_KV_SPLITS
    width = getattr(layer, "head_dim", None) or layer.hidden_size // heads
    if latent_width := getattr(layer, "kv_lora_rank", None):
        wanted = max(1, min(multiprocessors, cdiv(context, MIN_SPLIT_TOKENS)))
        splits = max(splits, 1 << (wanted - 1).bit_length())  # the next power of two
        width = latent_width
    return 4 * heads * splits * (int(width) + 1)  # One more value holds the softmax's sum.


def choose_graph_sizes(
    *, context: int, num_logits: int, attention_bytes: int, spare_bytes: int, working_bytes: int
) -> list[int]:
    """Return the sizes whose buffers fit, and at least that for a lone request.

    Args:
        num_logits: Of a row. SGLang allocates them on every stage.
        attention_bytes: Of a row, on one GPU.
        spare_bytes: What will be free beyond all else that the stage needs; it may be negative.
        working_bytes: The most of that which graphs may take, so that the plan's limit holds.
    """
    row_bytes = BYTES_PER_POSITION * context + BYTES_PER_LOGIT * num_logits + ACTIVATION_BYTES
    row_bytes += attention_bytes
    budget = RESERVED_BYTES + max(0, min(spare_bytes, working_bytes))
    return [size for size in GRAPH_BATCH_SIZES if size == 1 or size * row_bytes <= budget]
