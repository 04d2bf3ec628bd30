"""Maps the caches of a stage's layers to the full list of caches that mlx-lm's model expects.

A request only stores caches for the layers of its stage. But the model also reads other layers'
caches, to build its attention masks from their lengths. For example, Gemma 3 builds its
sliding-window mask from the cache of layer 0. In place of such a cache, the model gets:

1. one of the request's caches of the same kind, which has the same length; or else
2. for attention, a mask cache: an extra cache that stores one dummy element per token; or else
3. an empty cache.
"""

from typing import Any

import mlx.core as mx
import mlx.nn as nn
from mlx_lm.models.cache import make_prompt_cache

from pxd.backends.mlx.split.split import CacheKind, MlxSplitPlan

_ATTENTION_CACHES = ("KVCache", "RotatingKVCache")


class CacheMapping:
    """A request's list has the caches of the stage's layers, followed by the mask caches."""

    def __init__(
        self, model: nn.Module, plan: MlxSplitPlan, layer_range: range, *, has_embedding: bool
    ) -> None:
        self._model = model
        used_indices = _find_used_caches(plan, layer_range, has_embedding=has_embedding)
        self.num_layer_caches = len(used_indices)
        # For each of a request's caches, its index in the model's list.
        self._model_indices = sorted(used_indices)
        # For each of the model's caches, its index in a request's list; None for an empty cache.
        self._request_indices: list[int | None] = []

        substitutes: dict[CacheKind, int] = {}
        for request_index, model_index in enumerate(self._model_indices):
            substitutes.setdefault(plan.cache_kinds[model_index], request_index)
        for model_index, kind in enumerate(plan.cache_kinds):
            if model_index in used_indices:
                self._request_indices.append(self._model_indices.index(model_index))
                continue
            needs_mask_cache = kind not in substitutes and kind.class_name in _ATTENTION_CACHES
            if needs_mask_cache:
                substitutes[kind] = len(self._model_indices)
                self._model_indices.append(model_index)
            self._request_indices.append(substitutes.get(kind))

    def make_request_caches(self) -> list[Any]:
        model_caches = make_prompt_cache(self._model)
        return [model_caches[index] for index in self._model_indices]

    def to_model_caches(self, request_caches: list[Any]) -> list[Any]:
        """Return the `cache` argument for one call of the model."""
        # Empty caches are not reused: they are never evaluated, so their graphs would keep growing.
        empty_caches = make_prompt_cache(self._model) if None in self._request_indices else []
        return [
            empty_caches[model_index] if request_index is None else request_caches[request_index]
            for model_index, request_index in enumerate(self._request_indices)
        ]

    def advance_mask_caches(
        self, request_caches: list[Any], batch_size: int, num_tokens: int
    ) -> None:
        """Lengthen the mask caches after a forward pass, because no layer writes to them."""
        for cache in request_caches[self.num_layer_caches :]:
            dummy = mx.zeros((batch_size, 1, num_tokens, 1))
            cache.update_and_fetch(dummy, dummy)


def _find_used_caches(plan: MlxSplitPlan, layer_range: range, *, has_embedding: bool) -> set[int]:
    """Return the indices of the model's caches that a stage writes to."""
    used = {index for layer, index in plan.cache_index_by_layer.items() if layer in layer_range}
    if has_embedding:
        # A cache that no layer uses belongs to the embedding.
        used |= set(range(len(plan.cache_kinds))) - set(plan.cache_index_by_layer.values())
    return used
