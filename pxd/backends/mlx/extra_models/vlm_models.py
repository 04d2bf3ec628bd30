"""Gives mlx-vlm's language models the interface of mlx-lm's models.

`VlmLanguageModel` runs any of them: it translates their caches by class (`vlm_caches.py`), and the
dry run finds their cuts as for any other model. A family needs a subclass only if its settings or
tensor names must be translated, or if its memory must be bounded.

In sparse attention, an *indexer* chooses the positions that a token attends to, and a *compressor*
pools several positions into one entry.
"""

import sys
from functools import partial
from types import SimpleNamespace
from typing import Any

import mlx.core as mx
import mlx.nn as nn
from mlx_vlm.models import cache as vlm
from mlx_vlm.models.linear import DECODE_BLOCK_SIZE

from pxd.backends.mlx import patches
from pxd.backends.mlx.config import get_text_config
from pxd.backends.mlx.extra_models.vlm_caches import make_stored_cache, make_view, pools_positions
from pxd.backends.mlx.extra_models.vlm_settings import check_names_no_files, translate_settings
from pxd.backends.mlx.patches import import_vlm_model
from pxd.executors.protocol import ModelRefused
from pxd.models.config import Config
from pxd.planning.cost.tensors import IGNORED

Weights = dict[str, mx.array]

_CONFIG_PARTS = ("text", "vision", "perceiver", "projector", "audio")


def find_package_name(config: Config) -> str:
    """Return the name of the package in which mlx-vlm would look for a model; it may not exist."""
    if config.get("model_type") in SUBCLASSES:
        return str(config["model_type"])
    from mlx_vlm.utils import get_model_type  # It takes a tenth of a second to import.

    try:
        return get_model_type(config) or ""
    except (AttributeError, TypeError, ValueError):  # a setting of the wrong type
        return ""


class VlmLanguageModel(nn.Module):
    """Wraps the language model of one of mlx-vlm's models.

    The constructor raises `ValueError` for settings that name files or that mlx-vlm would ignore,
    and for caches that pxd does not know.
    """

    overlap_ratio = 0
    """See `make_view`."""
    can_batch = True
    """False if padded batches are wrong in contexts that are too long for validation to try."""
    pair_bytes = 0
    """The temporary memory for a query-key pair; 0 leaves it to `estimate_pair_bytes`."""
    decode_bytes_per_token = 0
    """The temporary memory that a layer needs in a batch, per token of each request's context."""

    def __init__(self, config: Config) -> None:
        super().__init__()
        check_names_no_files(config)
        self.language_model = self.build_language_model(config)
        # Many families borrow Qwen's code. For the others, importing it would slow down each load.
        if "mlx_vlm.models.qwen3_5.gated_delta" in sys.modules:
            patches.keep_delta_rule_lazy()
        if "mlx_vlm.models.qwen4_exp.language" in sys.modules:
            patches.correct_qwen_masks()
        outer = self.language_model
        self.args = outer.args if hasattr(outer, "args") else outer.config
        # Bypass the module tree: nn.Module would treat a list as parameters.
        object.__setattr__(self, "_templates", self.make_cache_templates())
        self.make_cache()  # This raises for an unknown class.
        if any(map(pools_positions, self._templates)):
            self.can_batch = False  # Padding would move the positions that are pooled together.
        if hasattr(self.args, "indexer_compress_ratio"):
            ratio = self.args.indexer_compress_ratio
            # Qwen's indexer makes two float32 scores for each head and block of `ratio` keys.
            # Ranking them, and the mask, take less than 16 bytes for a key.
            self.pair_bytes = 8 * self.args.indexer_n_heads // ratio + 16
            # It gathers a batch's keys into blocks, and averages those in float32.
            self.decode_bytes_per_token = 8 * self.args.indexer_head_dim

    def build_language_model(self, config: Config) -> nn.Module:
        """Build the whole model as mlx-vlm's `load_model` does, and return its language model."""
        from mlx_vlm.utils import update_module_configs

        package = import_vlm_model(find_package_name(config))
        config = translate_settings(config)
        args = package.ModelConfig.from_dict(config)
        # An empty part must not replace one that `from_dict` has made from the top-level settings.
        parts = [
            part
            for part in _CONFIG_PARTS
            if config.get(f"{part}_config") or getattr(args, f"{part}_config", None) == {}
        ]
        whole = package.Model(update_module_configs(args, package, config, parts))
        # Only `sanitize` needs it. Outside the module tree, its encoders need no weights.
        object.__setattr__(self, "_whole", whole)
        has_own_sanitize = hasattr(package, "LanguageModel") and hasattr(args, "text_config")
        self._sanitizes_twice = has_own_sanitize and hasattr(whole.language_model, "sanitize")
        return whole.language_model

    @property
    def layers(self) -> list[Any]:
        return self.language_model.layers

    @property
    def cast_predicate(self) -> Any:
        return getattr(self.language_model, "cast_predicate", None)

    def make_cache_templates(self) -> list[Any]:
        """Return mlx-vlm's caches. They stay empty, and only tell what to store."""
        return vlm.make_prompt_cache(self.language_model)

    def make_cache(self) -> list[Any]:
        return [make_stored_cache(template) for template in self._templates]

    def make_views(self, caches: list[Any]) -> list[Any]:
        """Return the caches as mlx-vlm's code expects them, for one forward pass."""
        pairs = zip(self._templates, caches, strict=True)
        return [make_view(template, stored, self.overlap_ratio) for template, stored in pairs]

    def sanitize(self, weights: Weights) -> Weights:
        """Give the files' tensors mlx-vlm's names and layouts, and drop those of the encoders."""
        try:
            if hasattr(self._whole, "sanitize"):
                weights = self._whole.sanitize(weights)
            if self._sanitizes_twice:
                weights = self.language_model.sanitize(weights)
        except KeyError as error:
            raise ModelRefused(
                f"mlx-vlm cannot convert this checkpoint, which lacks {error.args[0]}; "
                "pull an MLX version instead"
            ) from error
        other_parts = self._whole.keys() - {"language_model"}
        return {
            name: value
            for name, value in weights.items()
            if name.partition(".")[0] not in other_parts
        }

    def __call__(self, tokens: mx.array, cache: list[Any]) -> mx.array:
        """Turn int32 ``(batch, n)`` into float logits ``(batch, n, vocab)``."""
        outer = self.language_model
        if not hasattr(outer, "get_rope_index"):
            return outer(tokens, cache=self.make_views(cache)).logits
        # With M-RoPE, the outer model remembers one request's positions between calls, and Qwen's
        # bypasses the layers when it decodes.
        hidden = self.run_inner_model(tokens, self.make_views(cache))
        # Without an `lm_head`, it is tied to the embedding.
        return outer.get("lm_head", outer.model.embed_tokens.as_linear)(hidden)

    def run_inner_model(self, tokens: mx.array, views: list[Any]) -> mx.array:
        """Return the input of `lm_head`, ``(batch, n, hidden)``. Positions come from the caches."""
        return self.language_model.model(tokens, cache=views)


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


class VlmCohereCompass(VlmLanguageModel):
    """Its inner model needs to be given the positions, and its logits are scaled."""

    can_batch = False  # Its attention ignores the mask of a padded window that has wrapped around.

    def run_inner_model(self, tokens: mx.array, views: list[Any]) -> mx.array:
        inner = self.language_model.model
        starts = mx.array(views[0].offset).reshape(-1, 1)
        positions = mx.broadcast_to(starts + mx.arange(tokens.shape[1]), tokens.shape)
        if inner.rotary_emb.position_selector is not None:  # time, row and column
            positions = mx.broadcast_to(positions, (3, *tokens.shape))
        return inner(tokens, cache=views, position_ids=positions)

    def __call__(self, tokens: mx.array, cache: list[Any]) -> mx.array:
        logits = super().__call__(tokens, cache)
        return logits if self.args.logit_scale is None else logits * self.args.logit_scale


class VlmHy(VlmLanguageModel):
    """Hy4."""

    def build_language_model(self, config: Config) -> nn.Module:
        patches.correct_hy_indexer()
        return super().build_language_model(config)


class VlmGlmDsa(VlmLanguageModel):
    """GLM-5.2."""

    def build_language_model(self, config: Config) -> nn.Module:
        defaults = {"topk_method": "noaux_tc", "scoring_func": "sigmoid", "moe_layer_freq": 1}
        args = import_vlm_model("glm_moe_dsa.config").ModelConfig.from_dict(defaults | config)
        model = import_vlm_model("glm_moe_dsa.language").LanguageModel(args)
        for layer in model.layers:
            if layer.self_attn.indexer is not None:
                layer.self_attn.indexer.k_norm.eps = 1e-6  # mlx-vlm leaves MLX's default
        return model

    @property
    def cast_predicate(self) -> Any:
        return None  # mlx-vlm's predicate fails for this model.

    def sanitize(self, weights: Weights) -> Weights:
        return import_vlm_model("glm_moe_dsa.glm_moe_dsa").Model.sanitize(self, weights)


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

    def build_language_model(self, config: Config) -> nn.Module:
        args = import_vlm_model("glm5_next.config").TextConfig.from_dict(get_text_config(config))
        patches.wrap_glm_attention(_attend_in_slices)
        return import_vlm_model("glm5_next.language").LanguageModel(args)

    def make_cache_templates(self) -> list[Any]:
        # The last cache of a layer would keep keys and values for every head: 64 times the latents.
        # `make_views` puts None in its place.
        return [
            vlm.CacheList(*template.caches[:-1]) if hasattr(template, "caches") else template
            for template in super().make_cache_templates()
        ]

    def make_views(self, caches: list[Any]) -> list[Any]:
        views = super().make_views(caches)
        return [(*view.caches, None) if hasattr(view, "caches") else view for view in views]

    def sanitize(self, weights: Weights) -> Weights:
        return self.language_model.sanitize(
            _rename_language_weights(weights, "language_model.model.")
        )


class VlmQwenExp(VlmLanguageModel):
    """Qwen3.8-Flash-Next."""

    def build_language_model(self, config: Config) -> nn.Module:
        text = get_text_config(config)
        if text.get("rope_scaling"):
            raise ValueError("its rope is scaled")
        # Any `mrope_section` will do as a default: text has the same position in all sections.
        rope = {"mrope_section": [11, 11, 10], "partial_rotary_factor": 1.0}
        text = text | {"rope_parameters": rope | text["rope_parameters"]}
        text["output_gate_type"] = text.get("output_gate_type") or text["hidden_act"]
        args = import_vlm_model("qwen4_exp.config").TextConfig.from_dict(text)
        self.config = SimpleNamespace(text_config=args)  # `sanitize` reads it.
        return import_vlm_model("qwen4_exp.language").LanguageModel(args)

    def sanitize(self, weights: Weights) -> Weights:
        named = _rename_language_weights(weights, "model.language_model.")
        return import_vlm_model("qwen4_exp.qwen4_exp").Model.sanitize(self, named)


_SPARSE_RATIO = 4
_COMPRESS_RATIOS = {
    "compressed_sparse_attention": _SPARSE_RATIO,
    "heavily_compressed_attention": 128,
}
"""By layer type, the positions that are pooled into one entry. Other layers get 0: no pooling."""
_TRANSFORMERS_RENAMES = {".attn.norm.": ".attn.kv_norm.", "hc_head.hc_": "hc_head."}


class VlmDeepseekV4(VlmLanguageModel):
    """DeepSeek-V4."""

    overlap_ratio = _SPARSE_RATIO

    def build_language_model(self, config: Config) -> nn.Module:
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
        args = import_vlm_model("deepseek_v4.config").ModelConfig.from_dict(config | settings)
        return import_vlm_model("deepseek_v4.language").LanguageModel(args)

    def make_views(self, caches: list[Any]) -> list[Any]:
        adapted = super().make_views(caches)
        # The model builds every layer's mask from the window of layer 0. That is empty if layer 0
        # belongs to another stage, so substitute a window that has the right length.
        windows = [getattr(cache, "caches", [cache])[0] for cache in caches]
        longest_window = max(windows, key=lambda window: window.offset)
        if windows[0].offset != longest_window.offset:
            adapted[0] = longest_window
        return adapted

    def sanitize(self, weights: Weights) -> Weights:
        for old, new in _TRANSFORMERS_RENAMES.items():
            weights = {name.replace(old, new): value for name, value in weights.items()}
        return import_vlm_model("deepseek_v4.deepseek_v4").Model.sanitize(self, weights)


SUBCLASSES = {
    "cohere_compass": VlmCohereCompass,
    "deepseek_v4": VlmDeepseekV4,
    "glm5_next": VlmGlmNext,
    "glm_moe_dsa": VlmGlmDsa,
    "hy_v4": VlmHy,
    "qwen4_exp": VlmQwenExp,
    "qwen4_exp_text": VlmQwenExp,
}
"""The wrappers of the families that need more, by `model_type`."""
