"""Gives sparse GGUF files random weights.

Their speed and memory are those of a trained model of the same shape. But their words are noise, so
experts are chosen evenly, and no draft is accepted. A file of 20 GB takes seconds, because its
tensors are cut from a small pool of quantized blocks.
"""

import ctypes
import math
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from pxd.models.formats.gguf import TYPES, GgufTensor, read_header
from tests.backends.llama_cpp.tiny import BYTES, SPECIAL

POOL_VALUES = 1 << 22
NUM_SILENT_TOKENS = len(SPECIAL) + len(BYTES)
"""The first tokens get a logit of 0. They would end an answer, or be no valid UTF-8."""


def fill_with_noise(path: Path) -> None:
    """Write all tensors of a file that has only its header."""
    tensors = read_header(path).tensors
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(partial(_fill, path), range(len(tensors)), tensors, tensors.values()))


def choose_deviation(name: str, num_inputs: int) -> float:
    """Return a standard deviation with which logits are peaked, and layers amplify no rounding."""
    if "token_embd" in name or "embed_tokens" in name:
        return 1.0
    gain = 1.0
    if name in ("output.weight", "lm_head.weight"):
        gain = 4.0
    elif any(part in name for part in ("down", "_out", "o_proj", "out_proj")):
        gain = 0.3
    return float(2 ** round(math.log2(gain / num_inputs**0.5)))


@cache
def _quantize_pool(kind: int, deviation: float) -> NDArray[np.uint8]:
    """Return random blocks of a ggml type, as ``(blocks, bytes)``."""
    # Not at the top, since only this needs llama.cpp.
    from llama_cpp import llama_cpp

    arguments = (ctypes.c_int, *[ctypes.c_void_p] * 2, *[ctypes.c_int64] * 3, ctypes.c_void_p)
    signature = ctypes.CFUNCTYPE(ctypes.c_size_t, *arguments)
    quantize = signature(("ggml_quantize_chunk", llama_cpp._lib))
    values = np.random.default_rng(kind).standard_normal(POOL_VALUES, np.float32) * deviation
    blocks = np.empty(values.nbytes, np.uint8)
    size = quantize(kind, values.ctypes.data, blocks.ctypes.data, 0, POOL_VALUES // 256, 256, None)
    return blocks[:size].reshape(POOL_VALUES // TYPES[kind].block_values, -1)


def _fill(path: Path, seed: int, name: str, tensor: GgufTensor) -> None:
    with path.open("r+b") as file:
        file.seek(tensor.offset)
        if len(tensor.shape) == 1 and not name.endswith("shexp.weight"):
            # Norms scale by 1, and recurrent states decay slowly.
            value = -0.05 if name.endswith("ssm_a") else float(not name.endswith("bias"))
            file.write(np.full(tensor.shape, value, np.float32).tobytes())
            return
        rng = np.random.default_rng(seed)
        blocks = _quantize_pool(tensor.type, choose_deviation(name, tensor.shape[0]))
        num_left = tensor.nbytes
        if name == "output.weight":
            num_left -= file.write(bytes(tensor.nbytes // tensor.shape[1] * NUM_SILENT_TOKENS))
        while num_left:
            if name.startswith("blk."):
                piece = blocks[rng.integers(len(blocks) // 2) :]
            else:  # Equal rows would make tokens equal.
                piece = blocks[rng.integers(len(blocks), size=len(blocks))]
            num_left -= file.write(piece.reshape(-1)[:num_left])
