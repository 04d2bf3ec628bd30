"""Times llama.cpp's decoding with an empty and with a full cache of 8-bit KV.

By its source, CUDA converts all used cells to 16 bits at each step, those of other conversations
too. No real card has confirmed that yet.
"""

import time
from statistics import median

from pxd.doctor.full.private_cluster import CheckFailed, PrivateNode
from pxd.doctor.full.requests import CheckClient
from pxd.views.formats import format_rate

NUM_TIMINGS = 3


def compare_empty_and_full_cache(node: PrivateNode, prompt_tokens: int, fill_s: float) -> str:
    """Return a line with both speeds. Raises `CheckFailed` and `httpx.HTTPError`.

    No prompt starts after `fill_s`, so a slow machine fills only a part of its cache.
    """
    name = node.status().models[0].name
    node.call("/cluster/models/set", {"model": name, "settings": {"kv_bits": 8}})

    def has_reloaded() -> bool:
        model = node.status().models[0]
        if model.state == "failed":
            raise CheckFailed(model.reason)
        has_cache = any(pool.total for pool in model.kv)
        is_serving = model.state == "serving" and not model.retiring
        return model.options.kv_bits == 8 and is_serving and has_cache

    node.wait_until(has_reloaded)
    [pool] = node.status().models[0].kv
    capacity = pool.total * pool.block_tokens
    client = CheckClient([node], prompt_tokens)
    empty_speed = median(client.time_decoding() for _ in range(NUM_TIMINGS))
    num_filled = 0
    deadline = time.monotonic() + fill_s
    while num_filled < capacity and time.monotonic() < deadline:
        length = min(prompt_tokens - prompt_tokens % pool.block_tokens, capacity - num_filled)
        client.cache_prompt(length)
        num_filled += length
    full_speed = median(client.time_decoding() for _ in range(NUM_TIMINGS))
    return (
        f"with 8-bit KV, it decodes {format_rate(empty_speed)} tokens a second with an empty "
        f"cache, and {format_rate(full_speed)} after other prompts have filled {num_filled:,} of "
        f"its {capacity:,} tokens"
    )
