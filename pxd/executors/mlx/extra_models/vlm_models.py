"""Gives mlx-vlm's language models the interface of mlx-lm's models.

Each wrapper implements:

- `make_cache`, which creates mlx-lm's caches for pxd to manage;
- `adapt_caches`, which wraps those for one forward pass of mlx-vlm's code;
- `sanitize`, which gives the checkpoint's tensors the names that mlx-vlm uses;
- `find_earliest_dependency`, which limits where the model can be cut into stages.

In sparse attention, an *indexer* chooses the positions that a token attends to, and a *compressor*
pools several positions into one entry.
"""

from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import mlx.core as mx
import mlx.nn as nn
from mlx_lm.models.cache import ArraysCache, CacheList, KVCache, RotatingKVCache
from mlx_vlm.models import cache as vlm
from mlx_vlm.models.linear import DECODE_BLOCK_SIZE

from pxd.executors.mlx import patches
from pxd.executors.mlx.config import get_text_config
from pxd.executors.mlx.extra_models.vlm_caches import (
    IndexedKVView,
    PoolingView,
    make_pooling_caches,
    make_recurrent_view,
)
from pxd.models.config import Config
from pxd.planning.cost.tensors import IGNORED

Weights = dict[str, mx.array]


def _import_vlm_module(name: str) -> Any:
    return import_module(f"mlx_vlm.models.{name}")


class VlmLanguageModel(nn.Module):
    """Wraps a language model of mlx-vlm's.

    The constructors of subclasses raise `ValueError` for settings that mlx-vlm would ignore.
    """

    can_batch = False  # Padding would move the positions that are pooled together.

    def __init__(self, package: str, args: Any) -> None:
        super().__init__()
        self.args = args
        self.language_model = _import_vlm_module(f"{package}.language").LanguageModel(args)

    @property
    def layers(self) -> list[Any]:
        return self.language_model.model.layers

    @property
    def cast_predicate(self) -> Any:
        return self.language_model.cast_predicate

    @property
    def splits(self) -> tuple[int, ...]:
        """The layers before which the model may be cut, as only the hidden state crosses there.

        They are declared because a short dry run would miss what indexers choose in long contexts,
        and token ids that are evaluated early.
        """
        dependencies = [self.find_earliest_dependency(index) for index in range(len(self.layers))]
        return tuple(cut for cut in range(1, len(dependencies)) if min(dependencies[cut:]) >= cut)

    def find_earliest_dependency(self, index: int) -> int:
        """Return the first layer that must be in the same stage as layer `index`."""
        raise NotImplementedError

    def adapt_caches(self, caches: list[Any]) -> list[Any]:
        """Return the caches as mlx-vlm's code expects them."""
        return caches

    def __call__(self, tokens: mx.array, cache: list[Any]) -> mx.array:
        """Turn int32 ``(batch, n)`` into float logits ``(batch, n, vocab)``."""
        # The code around the inner model keeps positions between calls, and may bypass the layers.
        outer = self.language_model
        hidden = outer.model(tokens, cache=self.adapt_caches(cache))
        # Without an `lm_head`, it is tied to the embedding.
        return outer.get("lm_head", outer.model.embed_tokens.as_linear)(hidden)


def _rename_language_weights(weights: Weights, prefix: str) -> Weights:
    """Return the language model's tensors, with those of its decoder under `prefix`.

    "model.norm.weight", "language_model.model.norm.weight" and "model.language_model.norm.weight"
    all become ``prefix + "norm.weight"``.
    """
    renamed = {}
    for name, value in weights.items():
        if IGNORED.search(name):
            continue
        new_name = name.removeprefix("language_model.")
        if new_name.startswith("model."):
            new_name = prefix + new_name.removeprefix("model.").removeprefix("language_model.")
        elif new_name.startswith("lm_head."):
            new_name = f"language_model.{new_name}"
        renamed[new_name] = value
    return renamed


def _find_indexer_layer(layers: list[Any], index: int) -> int:
    """Return the layer whose indexer chooses positions for layer `index`, which may be itself."""
    # True: reuses an earlier layer's choice. False: has an indexer. None: has no sparse attention.
    skips_topk = [getattr(layer.self_attn, "skip_topk", None) for layer in layers]
    if not skips_topk[index]:
        return index
    return max(earlier for earlier in range(index) if skips_topk[earlier] is False)


class VlmGlmDsa(VlmLanguageModel):
    """GLM-5.2."""

    can_batch = True

    def __init__(self, config: Config) -> None:
        defaults = {"topk_method": "noaux_tc", "scoring_func": "sigmoid", "moe_layer_freq": 1}
        args = _import_vlm_module("glm_moe_dsa.config").ModelConfig.from_dict(defaults | config)
        super().__init__("glm_moe_dsa", args)
        for layer in self.layers:
            if layer.self_attn.indexer is not None:
                layer.self_attn.indexer.k_norm.eps = 1e-6  # mlx-vlm leaves MLX's default

    @property
    def cast_predicate(self) -> Any:
        return None  # mlx-vlm's predicate fails for this model.

    def find_earliest_dependency(self, index: int) -> int:
        return _find_indexer_layer(self.layers, index)

    def make_cache(self) -> list[Any]:
        vlm_caches = self.language_model.make_cache()
        return [CacheList(*(KVCache() for _ in cache.caches)) for cache in vlm_caches]

    def sanitize(self, weights: Weights) -> Weights:
        return _import_vlm_module("glm_moe_dsa.glm_moe_dsa").Model.sanitize(self, weights)


def _attend_in_slices(
    original: Any,
    attention: Any,
    queries: mx.array,
    latents: mx.array,
    new: mx.array,
    topk_indices: mx.array,
    *rest: Any,
) -> tuple[mx.array, mx.array]:
    """Run GLM-5.3's sparse attention for a few queries at a time.

    For more queries, mlx-vlm first expands every position for every head: 2 GB at 30,000 tokens.

    Args:
        queries: Float ``(1, heads, n, head_dim)``.
        latents: Float ``(1, 1, positions, rank)``.
        topk_indices: The positions that each query attends to, int32 ``(1, n, k)``.

    Returns:
        Float ``(1, n, heads * head_dim)``, and `topk_indices`.
    """
    count = queries.shape[2]
    # Slice only if the context has more positions than a query can choose.
    slice_size = DECODE_BLOCK_SIZE if latents.shape[2] > topk_indices.shape[2] else count
    attend = partial(original, attention)
    outputs = [
        attend(
            queries[:, :, i : i + slice_size],
            latents,
            new,
            topk_indices[:, i : i + slice_size],
            *rest,
        )[0]
        for i in range(0, count, slice_size)
    ]
    return mx.concatenate(outputs, axis=1), topk_indices


class VlmGlmNext(VlmLanguageModel):
    """GLM-5.3."""

    def __init__(self, config: Config) -> None:
        args = _import_vlm_module("glm5_next.config").TextConfig.from_dict(get_text_config(config))
        super().__init__("glm5_next", args)
        patches.wrap_glm_attention(_attend_in_slices)

    def find_earliest_dependency(self, index: int) -> int:
        return _find_indexer_layer(self.layers, index)

    def make_cache(self) -> list[Any]:
        def make_layer_cache(layer: Any) -> Any:
            if layer.is_linear:
                return ArraysCache(2)  # the convolution's inputs, and the recurrent state
            indexer = () if layer.self_attn.skip_topk else (KVCache(), *make_pooling_caches())
            return CacheList(KVCache(), *indexer)

        return [make_layer_cache(layer) for layer in self.layers]

    def adapt_caches(self, caches: list[Any]) -> list[Any]:
        def make_model_directory(cache: Any) -> Any:
            if type(cache) is ArraysCache:
                return make_recurrent_view(cache)
            # None replaces mlx-vlm's last cache, which would keep keys and values for every head:
            # 64 times the latents.
            if len(cache.caches) == 1:  # a layer without an indexer
                return cache[0], None
            latents, indexer_keys, pool_kv, pool_state = cache.caches
            pool = PoolingView(pool_kv, pool_state, self.args.index_kpool)
            return latents, indexer_keys, pool, None

        return [make_model_directory(cache) for cache in caches]

    def sanitize(self, weights: Weights) -> Weights:
        return self.language_model.sanitize(
            _rename_language_weights(weights, "language_model.model.")
        )


class VlmQwenExp(VlmLanguageModel):
    """Qwen3.8-Flash-Next."""

    def __init__(self, config: Config) -> None:
        text = get_text_config(config)
        if text.get("ple_storage"):
            raise ValueError("its n-gram embeddings are in other files (ple_storage)")
        if text.get("rope_scaling"):
            raise ValueError("its rope is scaled")
        # Any `mrope_section` will do as a default: text has the same position in all sections.
        rope = {"mrope_section": [11, 11, 10], "partial_rotary_factor": 1.0}
        text = text | {"rope_parameters": rope | text["rope_parameters"]}
        text["output_gate_type"] = text.get("output_gate_type") or text["hidden_act"]
        super().__init__(
            "qwen4_exp", _import_vlm_module("qwen4_exp.config").TextConfig.from_dict(text)
        )
        self.config = SimpleNamespace(text_config=self.args)
        patches.keep_delta_rule_lazy()
        patches.bound_qwen_mask()

    def find_earliest_dependency(self, index: int) -> int:
        # Layers with an n-gram embedding (`ple_layer_ids`, counted from 1) need the token ids,
        # which only the first stage has.
        return 0 if index + 1 in self.args.ple_layer_ids else index

    def make_cache(self) -> list[Any]:
        def make_layer_cache(index: int, layer: Any) -> Any:
            if layer.is_linear:
                # Two arrays for linear attention, and two more for an n-gram embedding.
                return ArraysCache(4 if index + 1 in self.args.ple_layer_ids else 2)
            return CacheList(KVCache(), KVCache())  # attention's KV, and the indexer's keys

        return [make_layer_cache(index, layer) for index, layer in enumerate(self.layers)]

    def adapt_caches(self, caches: list[Any]) -> list[Any]:
        return [
            make_recurrent_view(cache)
            if type(cache) is ArraysCache
            else IndexedKVView(*cache.caches)
            for cache in caches
        ]

    def sanitize(self, weights: Weights) -> Weights:
        named = _rename_language_weights(weights, "model.language_model.")
        return _import_vlm_module("qwen4_exp.qwen4_exp").Model.sanitize(self, named)


_SPARSE_RATIO = 4
_COMPRESS_RATIOS = {
    "compressed_sparse_attention": _SPARSE_RATIO,
    "heavily_compressed_attention": 128,
}
"""By layer type, the positions that are pooled into one entry. Other layers get 0: no pooling."""
_TRANSFORMERS_RENAMES = {".attn.norm.": ".attn.kv_norm.", "hc_head.hc_": "hc_head."}


class VlmDeepseekV4(VlmLanguageModel):
    """DeepSeek-V4. A layer's caches are its window, then a (kv, state) pair for each compressor."""

    def __init__(self, config: Config) -> None:
        main, compress = (config["rope_parameters"][name] for name in ("main", "compress"))
        if config["compress_rates"] != _COMPRESS_RATIOS:
            raise ValueError(f"its compress_rates are not {_COMPRESS_RATIOS}")
        usual_yarn = compress.get("attention_factor") == 1 and compress.get("truncate", True)
        if main["rope_type"] != "default" or not (usual_yarn or compress["rope_type"] == "default"):
            raise ValueError("its rope is scaled in an unusual way")
        settings = {
            "compress_ratios": [_COMPRESS_RATIOS.get(kind, 0) for kind in config["layer_types"]],
            "num_hash_layers": config["mlp_layer_types"].count("hash_moe"),
            "rope_theta": main["rope_theta"],
            "compress_rope_theta": compress["rope_theta"],
            "rope_scaling": compress,
            "index_block": 0,  # or it would only estimate which entries score highest
            "vision_n_layers": 0,
        }
        args = _import_vlm_module("deepseek_v4.config").ModelConfig.from_dict(config | settings)
        super().__init__("deepseek_v4", args)

    def find_earliest_dependency(self, index: int) -> int:
        return 0 if index < self.args.num_hash_layers else index  # Token ids choose experts.

    def make_cache(self) -> list[Any]:
        def make_layer_cache(ratio: int) -> Any:
            window = RotatingKVCache(self.args.sliding_window)
            if not ratio:
                return CacheList(window)
            if ratio == _SPARSE_RATIO:  # It also has an indexer, with a compressor of its own.
                return CacheList(window, *make_pooling_caches(), *make_pooling_caches())
            return CacheList(window, *make_pooling_caches())

        return [make_layer_cache(ratio) for ratio in self.args.compress_ratios]

    def adapt_caches(self, caches: list[Any]) -> list[Any]:
        def make_model_directory(ratio: int, cache: Any) -> Any:
            pairs = zip(cache.caches[1::2], cache.caches[2::2], strict=True)
            pools = (
                PoolingView(kv, state, ratio, overlap=ratio == _SPARSE_RATIO) for kv, state in pairs
            )
            return vlm.CacheList(cache[0], *pools) if ratio else cache[0]

        adapted = list(map(make_model_directory, self.args.compress_ratios, caches))
        # The model builds every layer's mask from the window of layer 0. That is empty if layer 0
        # belongs to another stage, so substitute a window that has the right length.
        windows = [cache[0] for cache in caches]
        longest_window = max(windows, key=lambda window: window.offset)
        if windows[0].offset != longest_window.offset:
            adapted[0] = longest_window
        return adapted

    def sanitize(self, weights: Weights) -> Weights:
        for old, new in _TRANSFORMERS_RENAMES.items():
            weights = {name.replace(old, new): value for name, value in weights.items()}
        return _import_vlm_module("deepseek_v4.deepseek_v4").Model.sanitize(self, weights)
