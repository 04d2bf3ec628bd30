"""Adds the sliding windows that mlx-lm leaves out, and chooses the caches of large ones.

Some of mlx-lm's models ignore `sliding_window` in config.json, and attend to all positions. Those
get a `RotatingKVCache` and a mask of their own for each layer with a window.

To reuse a prefix, pxd must have saved a rotating cache as a whole at that position. Windows of over
`MAX_STATE_WINDOW` positions are too large for that, and get a plain `KVCache` instead.
"""

import inspect
from typing import Any

import mlx.nn as nn
from mlx_lm.models.base import create_attention_mask
from mlx_lm.models.cache import CacheList, KVCache, RotatingKVCache, make_prompt_cache
from transformers import CONFIG_MAPPING

from pxd.backends.mlx.config import get_text_config
from pxd.backends.mlx.extra_models.vlm import get_library_name
from pxd.executors.protocol import ExecutorError
from pxd.models.config import Config
from pxd.scheduler.blocks import MAX_STATE_WINDOW


def add_missing_sliding_windows(model: nn.Module, config: Config) -> None:
    """Add missing sliding windows. Raises `ExecutorError` if the model cannot have them."""
    text_config = get_text_config(config)
    # For the models that it knows, transformers has applied this switch where it counts.
    is_known = config.get("model_type") in CONFIG_MAPPING
    if not is_known and text_config.get("use_sliding_window") is False:
        return
    windows = _configured_windows(text_config, len(model.layers))
    if not (any(windows) or text_config.get("layer_types")):
        return
    caches = make_prompt_cache(model)
    if len(caches) != len(windows):
        return  # The caches cannot be matched to layers.
    _check_windows_match(caches, config)
    # If the model chooses its own kinds of cache, its code handles windows.
    if not any(windows) or any(not isinstance(cache, KVCache) for cache in caches):
        return
    for layer, window in zip(model.layers, windows, strict=True):
        if not {"mask", "cache"} <= inspect.signature(type(layer).__call__).parameters.keys():
            raise ExecutorError(
                f"config.json has sliding_window, which {get_library_name(config)}'s "
                f"{config.get('model_type')} does not support"
            )
        _use_layer_mask(layer, window)

    def make_cache() -> list[Any]:
        return [RotatingKVCache(max_size=window) if window else KVCache() for window in windows]

    # Bypass the module tree: nn.Module would treat a plain assignment as a parameter.
    object.__setattr__(model, "make_cache", make_cache)


def _check_windows_match(caches: list[Any], config: Config) -> None:
    """Raise `ExecutorError` if the model has windows in other layers than config.json says."""
    has_windows = [isinstance(cache, RotatingKVCache) for cache in caches]
    if not any(has_windows):
        return
    layer_types = get_text_config(config).get("layer_types") or ()
    for layer, (layer_type, has_window) in enumerate(zip(layer_types, has_windows, strict=False)):
        if layer_type == ("full_attention" if has_window else "sliding_attention"):
            raise ExecutorError(
                f"config.json has {layer_type} for layer {layer} in layer_types, but "
                f"{get_library_name(config)}'s {config.get('model_type')} has its own pattern of "
                "sliding windows"
            )


def use_full_cache_for_large_windows(model: nn.Module) -> None:
    """Make windows that are too large to save as state keep every position, as on PyTorch.

    A request can then start at any prefix. The model's masks hide what is outside the window.
    """

    def convert(cache: Any) -> Any:
        if type(cache) is CacheList:
            return CacheList(*map(convert, cache.caches))
        # With `keep`, a cache also retains the first positions, and so is no plain window.
        is_window = type(cache) is RotatingKVCache and not cache.keep
        return KVCache() if is_window and cache.max_size > MAX_STATE_WINDOW else cache

    if make_cache := getattr(model, "make_cache", None):
        object.__setattr__(model, "make_cache", lambda: [*map(convert, make_cache())])


def _configured_windows(text_config: Config, num_layers: int) -> list[int | None]:
    """Return the window of each layer; None if it attends to all positions."""
    window = text_config.get("sliding_window")
    types = text_config.get("layer_types")
    unlimited = 1 << 40
    max_positions = text_config.get("max_position_embeddings") or unlimited
    if not isinstance(window, int) or window >= max_positions:
        return [None] * num_layers
    if not types:
        return [window] * num_layers
    return [window if layer_type == "sliding_attention" else None for layer_type in types]


def _use_layer_mask(layer: nn.Module, window: int | None) -> None:
    """Make `layer` use a mask for its own cache, because the model makes one for all layers."""
    layer_class = type(layer)
    signature = inspect.signature(layer_class.__call__)

    def call(self: Any, x: Any, *args: Any, **kwargs: Any) -> Any:
        bound = signature.bind(self, x, *args, **kwargs)
        mask = bound.arguments.get("mask")
        cache = bound.arguments.get("cache")
        # mlx-lm's masks are None, "causal" or an array. Keep an array if the model made one.
        as_array = mask is not None and not isinstance(mask, str)
        bound.arguments["mask"] = create_attention_mask(
            x, cache, window or None, return_array=as_array
        )
        return layer_class.__call__(*bound.args, **bound.kwargs)

    # Python looks up `__call__` on the class, so this layer gets a subclass of its own.
    layer.__class__ = type(layer_class.__name__, (layer_class,), {"__call__": call})
