"""Parses the names that llama.cpp gives to the weights and caches in its graphs."""

import re

from pxd.backends.llama_cpp.structs import tensor_at
from pxd.models.gguf.layer_loop import LayerLoop

NO_LAYER = -1
EMBEDDING_TABLE = -2

_LAYER_INDEX = re.compile(
    rb"(?<=^blk\.)\d+"  # a weight: blk.7.attn_q.weight
    rb"|(?<=_l)\d+$"  # KV or recurrent state: cache_k_l7
    rb"|(?<=^conv_states_all-)\d+"  # a state that Kimi Linear's graph renames: conv_states_all-7
)
_CACHE_NAME = re.compile(rb"(cache|dsv4)_\w+(?<!_rot)_l|conv_states_all-")
"""Without its layer index. `cache_k_rot_l7` is a constant, which rotates quantized KV."""


def parse_layer_index(name: bytes) -> int | None:
    """Return the layer that a tensor belongs to, if any: 7 for b"cache_k_l7"."""
    match = _LAYER_INDEX.search(name)
    return int(match[0]) if match else None


def layer_at(loop: LayerLoop, address: int) -> int:
    """Return the file's layer that has a weight or cache; or `EMBEDDING_TABLE` or `NO_LAYER`."""
    name = tensor_at(address).name
    if (index := parse_layer_index(name)) is not None:
        return loop.stored_layer(index)
    if name.startswith(b"token_embd.weight"):
        return EMBEDDING_TABLE
    return 0 if b"token_embd." in name else NO_LAYER  # The first stage has all other tables.


def is_cache_name(name: bytes) -> bool:
    """Whether a tensor with this name holds KV or recurrent state."""
    return _CACHE_NAME.fullmatch(_LAYER_INDEX.sub(b"", name)) is not None
