"""All that pxd replaces in MLX, mlx-lm and mlx-vlm, and their private names that it uses.

A `Patch` names a library's attribute: `apply` replaces it for good, and `applied` within a block.
`defer_package_init` defers a package's `__init__`, so that its submodules can be imported without
it. Functions that wrap the original have `@cache`, so that they do so only once.

Tests fail if an installed release is not in `CHECKED_ON`, or if a listed name is gone. Before you
add one of MLX or mlx-lm, also run `scripts/check mlx_full_size`.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache, partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import mlx.core as mx

from pxd.patches import Patch, defer_package_init

Call = Callable[..., Any]

CHECKED_ON = {"mlx": ("0.32.5",), "mlx-lm": ("0.32.2",), "mlx-vlm": ("0.8.6",)}
PRIVATE_NAMES = (
    "mlx_lm.models.cache:RotatingKVCache._temporal_order",
    "mlx_lm.utils:_get_classes",
    "mlx_vlm.speculative.drafters.mtp_base:AutoregressiveMTPDraftModel._forward_tokens",
)

_VLM = "mlx_vlm.models"
VISION_PACKAGES = ("gemma3", "gemma4", "idefics3", "mistral3", "qwen2_vl", "qwen2_5_vl", "qwen3_vl")
_ENCODERS = {name: "pixtral" if name == "mistral3" else name for name in VISION_PACKAGES}
"""For each of `VISION_PACKAGES`, the package that has its vision encoder."""

_SET_LIMIT = Patch("resource:setrlimit")
_ATTENTION = Patch("mlx.core:fast.scaled_dot_product_attention")
_CONVOLUTION = Patch("mlx.nn:Conv1d.__call__")
_DELTA_RULES = {
    name: Patch(f"mlx_lm.models.{name}:gated_delta_update") for name in ("qwen3_5", "qwen3_next")
}
_LANGUAGE_MODELS = {name: Patch(f"{_VLM}.{name}.{name}:LanguageModel") for name in VISION_PACKAGES}
_VISION_MX = {name: Patch(f"{_VLM}.{code}.vision:mx") for name, code in _ENCODERS.items()}
_QWEN_SDPA = Patch(f"{_VLM}.qwen3_vl.vision:ensure_fused_sdpa")
_SHARED_MX = Patch(f"{_VLM}.attention:mx")
_SHARED_SDPA = Patch(f"{_VLM}.base:ensure_fused_sdpa")
_TEXT_SDPA = {
    name: Patch(f"{_VLM}.{name}.{name}:scaled_dot_product_attention")
    for name in ("bert", "modernbert", "xlm_roberta")
}
_GEMMA3_SCALE = Patch(f"{_VLM}.gemma3.gemma3:embedding_scale")
_GEMMA4_POSITIONS = Patch(f"{_VLM}.gemma4.vision:VisionPatchEmbedder._position_embeddings")
_PIXTRAL_MASK = Patch(f"{_VLM}.pixtral.vision:generate_block_attention_mask")
_CHUNKED_DELTA = Patch(f"{_VLM}.qwen3_5.gated_delta:gated_delta_chunked")
_GLM_ATTEND = Patch(f"{_VLM}.glm5_next.language:Glm5NextAttention._attend")
_QWEN_MASK = Patch(f"{_VLM}.qwen4_exp.language:Qwen4ExpQSAIndexer.build_mask")
_QWEN_BATCH_MASK = Patch(f"{_VLM}.qwen4_exp.language:_create_qwen4_exp_attention_mask")
_HY_PARTITION = Patch(f"{_VLM}.hy_v4.indexer:_partition_scores")
_LOAD_PROCESSOR = Patch("transformers:AutoProcessor.from_pretrained")


def import_mlx_lm() -> None:
    """Import mlx-lm without letting it set the limit on open files.

    It would lower that limit, or fail where the system allows less.

    Remove this when this is fixed: https://github.com/ml-explore/mlx-lm/issues/1589
    """
    with _SET_LIMIT.applied(lambda *_: None):
        import_module("mlx_lm.utils")


def attending_with(attend: Call) -> AbstractContextManager[None]:
    """Within the block, compute attention with ``attend(original, *args)``, to bound its memory.

    Remove this when MLX's attention stores no scores, for any head size and device:
    https://github.com/ml-explore/mlx/issues/3658
    """
    return _ATTENTION.applied(partial(attend, _ATTENTION.current()))


@contextmanager
def wrapping_delta_nets(convolve: Call, update: Call) -> Iterator[None]:
    """Within the block, Qwen's recurrent layers call ``convolve(original, layer, inputs)`` and then
    ``update(original, *args)``. mlx-lm keeps nothing from which to roll them back.

    Remove this when its caches can roll back recurrent state.
    """
    original = _CONVOLUTION.current()
    with ExitStack() as stack:
        stack.enter_context(_CONVOLUTION.applied(lambda *args: convolve(original, *args)))
        for patch in _DELTA_RULES.values():
            stack.enter_context(patch.applied(partial(update, patch.current())))
        yield


def postpone_vlm() -> None:
    """Postpone mlx-vlm's `__init__` files, which would import packages that pxd leaves out.

    Remove this when mlx-vlm imports those lazily.
    """
    defer_package_init("mlx_vlm")
    defer_package_init("mlx_vlm.speculative")


def import_vlm_model(module: str) -> Any:
    """Import a module of `mlx_vlm.models`, and undo its package's patch of transformers.

    That patch would load processors with `trust_remote_code=True`.

    Remove this when importing a package no longer registers its processor.
    """
    with _LOAD_PROCESSOR.applied(_LOAD_PROCESSOR.current()):
        return import_module(f"{_VLM}.{module}")


def import_drafters() -> Any:
    """Import mlx-vlm's `mtp_split`, without other drafters, and without Qwen's processors.

    Remove this when mlx-vlm imports those lazily.
    """
    defer_package_init("mlx_vlm.speculative.drafters")
    defer_package_init(f"{_VLM}.qwen3_vl", processing_qwen3_vl=None)
    defer_package_init(f"{_VLM}.qwen3_5")
    defer_package_init(f"{_VLM}.qwen3_5_moe")
    import_module("mlx_vlm._generation_stream")  # Drafters would get it by running the package.
    return import_module("mlx_vlm.speculative.drafters.mtp_split")


def import_vision_package(package: str) -> Any:
    """Import one of `VISION_PACKAGES` without its processor, which would replace transformers'.

    Remove this when importing a package no longer registers its processor.
    """
    for name in (_ENCODERS[package], package):
        defer_package_init(f"{_VLM}.{name}", **{f"processing_{name}": None})
    if package == "mistral3":  # It imports these from the package, which would then be run.
        pixtral: Any = import_module(f"{_VLM}.pixtral")
        vision = import_module(f"{_VLM}.pixtral.vision")
        pixtral.VisionModel = vision.VisionModel
        pixtral.VisionConfig = vision.VisionConfig
    return import_module(f"{_VLM}.{package}.{package}")


def replace_language_model(package: str, stand_in: type) -> None:
    """Make mlx-vlm build `stand_in` instead of a second language model beside the stage's.

    Remove this when mlx-vlm can build a vision encoder and its projector alone.
    """
    _LANGUAGE_MODELS[package].apply(stand_in)


def replace_vision_attention(package: str, attend: Call) -> None:
    """Make a vision encoder use `attend`, as all scores of a large image would take gigabytes.

    No language model uses the functions that this replaces.

    Remove this when MLX's attention stores no scores, for any head size and device. For Metal and
    Qwen3-VL, see https://github.com/ml-explore/mlx/pull/4330
    """
    # Give only these modules a copy of `mx` in which that one function differs.
    fast = SimpleNamespace(**vars(mx.fast) | {"scaled_dot_product_attention": attend})
    for patch in (_SHARED_MX, _VISION_MX[package]):
        patch.apply(SimpleNamespace(**vars(mx) | {"fast": fast}))
    _SHARED_SDPA.apply(attend)
    if package == "qwen3_vl":
        _QWEN_SDPA.apply(attend)


def replace_encoder_attention(package: str, attend: Call) -> None:
    """Make a text encoder use `attend`, as a long text's scores would exceed the scratch space.

    Remove this when MLX's attention stores no scores, for any head size and device.
    """
    _TEXT_SDPA[package].apply(attend)


def keep_gemma3_embeddings_unscaled() -> None:
    """Keep mlx-vlm from dividing image embeddings by the language model's embedding scale.

    Remove this when mlx-vlm can return them unscaled.
    """
    _GEMMA3_SCALE.apply(lambda *_: 1.0)


def look_up_gemma4_positions() -> None:
    """Look up Gemma 4's position embeddings by index. mlx-vlm's one-hot vectors take 200 MB.

    Remove this when mlx-vlm does the same.
    """

    def look_up(embedder: Any, positions: mx.array, padding: mx.array) -> mx.array:
        # There is a table for each of the image's two axes. Padding has negative positions.
        rows = embedder.position_embedding_table[mx.arange(2), mx.maximum(positions, 0)]
        return mx.where(padding[..., None], 0, rows.sum(axis=-2))

    _GEMMA4_POSITIONS.apply(look_up)


def drop_pixtral_mask() -> None:
    """Skip Pixtral's attention mask. It takes up to 600 MB, and a single image needs none.

    Remove this when mlx-vlm builds none for a single image.
    """
    _PIXTRAL_MASK.apply(lambda *_: None)


def keep_delta_rule_lazy() -> None:
    """Use the plain delta rule. The chunked one evaluates, so a dry run would make all weights.

    Remove this when the chunked one stays lazy.
    """
    _CHUNKED_DELTA.apply(import_module(f"{_VLM}.qwen3_5.gated_delta").gated_delta_ops)


@cache
def correct_qwen_masks() -> None:
    """Correct two masks of the sparse attention in Qwen4 and Qwen3.8-Flash-Next.

    In short contexts, the indexer would write outside of its mask. It would do so for block -1,
    which only queries that attend to all positions have.

    For a padded batch, the model makes a marker instead of a mask, and attention then ignores the
    indexer's choice. That is wrong in contexts beyond the indexer's budget.

    Remove this when `build_mask` handles that block, and attention that marker.
    """
    _QWEN_BATCH_MASK.apply(import_module(f"{_VLM}.base").create_attention_mask)
    original = _QWEN_MASK.current()

    def build_mask(indexer: Any, selection: Any) -> mx.array:
        blocks = {"selected_blocks": mx.maximum(selection.selected_blocks, 0)}
        return original(indexer, SimpleNamespace(**vars(selection) | blocks))

    _QWEN_MASK.apply(build_mask)


def correct_hy_indexer() -> None:
    """Replace the compiled function with which Hy4's indexer ranks positions.

    It keeps the index at which it has partitioned the first context's scores. In every longer
    context it then chooses wrong positions, wherever MLX does not sort them all.

    Remove this when that function is no longer compiled with `shapeless=True`.
    """

    def rank(top_k: int, queries: mx.array, keys: mx.array, weights: mx.array, mask: Any) -> Any:
        head_scores = mx.maximum(queries @ keys.swapaxes(-1, -2), 0)  # (batch, heads, n, positions)
        scores = (head_scores * weights.swapaxes(-1, -2)[..., None]).sum(axis=1, keepdims=True)
        visible = scores if mask is None else mx.where(mask, scores, -mx.inf)
        return mx.argpartition(visible, -top_k)

    import_vlm_model("hy_v4")
    _HY_PARTITION.apply(lambda top_k, _is_masked: partial(rank, top_k))


@cache
def wrap_glm_attention(attend: Call) -> None:
    """Make GLM-5.3 call ``attend(original, *args)``, to save memory in long prompts.

    Remove this when mlx-vlm bounds that memory itself.
    """
    original = _GLM_ATTEND.current()
    _GLM_ATTEND.apply(lambda *args, **kwargs: attend(original, *args, **kwargs))
