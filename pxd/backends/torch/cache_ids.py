"""Numbers the caches of a model, since a layer can have more than one.

The id of a layer's ordinary KV or recurrent state is the layer's index. Its other caches get
negative ids, so that all fit into one dictionary. For layer 3:

    KV or recurrent state                3
    keys of its sparse-attention indexer -4
    ring buffer of its sliding window    -4 - 2**20

Only this module knows that encoding.
"""

_MAX_LAYERS = 1 << 20


def indexer_cache_id(layer: int) -> int:
    return -1 - layer


def window_cache_id(layer: int) -> int:
    return -1 - layer - _MAX_LAYERS


def is_main_cache(cache_id: int) -> bool:
    """Whether this is a layer's ordinary cache, and so neither an indexer's nor a ring buffer."""
    return cache_id >= 0


def get_cache_layer(cache_id: int) -> int:
    """Return the index of the layer that a cache belongs to."""
    if is_main_cache(cache_id):
        return cache_id
    return (-1 - cache_id) % _MAX_LAYERS
