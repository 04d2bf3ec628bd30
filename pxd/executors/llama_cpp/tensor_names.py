"""Parses the names that llama.cpp gives to the weights and caches in its graphs."""

import re

_LAYER_INDEX = re.compile(
    rb"(?<=^blk\.)\d+"  # a weight: blk.7.attn_q.weight
    rb"|(?<=_l)\d+$"  # KV or recurrent state: cache_k_l7
    rb"|(?<=^conv_states_all-)\d+"  # a state that Kimi Linear's graph renames: conv_states_all-7
)
_CACHE_NAME = re.compile(rb"(cache|dsv4)_\w+_l|conv_states_all-")  # without its layer index


def parse_layer_index(name: bytes) -> int | None:
    """Return the layer that a tensor belongs to, if any: 7 for b"cache_k_l7"."""
    match = _LAYER_INDEX.search(name)
    return int(match[0]) if match else None


def strip_layer_index(name: bytes) -> bytes:
    """Return the name that a tensor has in all layers: b"cache_k_l" for b"cache_k_l7"."""
    return _LAYER_INDEX.sub(b"", name)


def is_cache_name(name: bytes) -> bool:
    """Whether a tensor with this name holds KV or recurrent state."""
    return _CACHE_NAME.fullmatch(strip_layer_index(name)) is not None
