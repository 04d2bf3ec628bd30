"""Estimates the memory of a vision encoder: its weights, and what it takes to encode an image.

The factors cover the peaks of PyTorch on a CPU in bfloat16: 137 MiB for five tiles of SmolVLM, and
with layers of the real width 144 MiB for Gemma 4, 188 MiB for Gemma 3, and for about 2,000 tokens
542 MiB with Qwen3.5 and 655 MiB with Mistral 3. Nothing was measured on a GPU or on MLX.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from pxd.planning.cost.fields import ConfigFields
from pxd.planning.model import MAX_SIZE, VisionCost
from pxd.units import cdiv

MAX_IMAGE_TOKENS = 4096
"""Larger images are scaled down where the processor has a limit of pixels, as Qwen's has. It is
also llama.cpp's default. Qwen's own limit is four times as high, and so is the memory for it."""
ENCODED_IMAGES = 2
"""Executors keep the embeddings of so many images of the largest size, or of more small ones."""
MIN_CACHE_BYTES = 16 << 20
"""The smallest size of that cache of embeddings."""

PIXEL_COPIES = 3
HIDDEN_COPIES = 12
INNER_COPIES = 3
"""How many arrays of a patch's pixels, hidden state and MLP exist at the peak."""
BASE_BYTES = 32 << 20
"""The working memory that does not depend on the image."""

_MAX_DIMENSION = 1 << 16
_FLOAT32 = 4


class _ImageSize(NamedTuple):
    num_tiles: int
    patches_per_tile: int
    num_tokens: int


def vision_cost(
    config: Mapping[str, Any], processor: Mapping[str, Any], stored: int = 0, deepstack: int = 0
) -> VisionCost:
    """Estimate the memory of the vision encoder in a config.json, for the largest possible image.

    `processor` has the image processor's settings. `stored` is the size of the encoder's
    unquantized tensors in bytes, or 0 if unknown. `deepstack` is the number of extra embeddings
    per token, which Qwen3-VL takes from inner layers. Raises ValueError for an invalid config.
    """
    fields = ConfigFields(config)
    encoder = config["vision_config"]
    element_bytes = fields.element_bytes
    text_hidden = fields.positive_int("hidden_size")
    hidden, intermediate = _widths(encoder)
    patch_size = _get_dimension(encoder, "patch_size", 16)
    # The input values of one patch, in three color channels.
    pixels = 3 * patch_size**2 * _get_dimension(encoder, "temporal_patch_size", 1)
    tiles, patches, tokens = _largest_image(config, processor, patch_size)
    if tiles > 1:
        pixels += 2 * patch_size**2  # Tiles come with an int64 mask: two float32 values a pixel.
    # The pixels of all tiles are held at once, but only one tile is encoded at a time.
    inputs = PIXEL_COPIES * tiles * patches * pixels * _FLOAT32
    activations = patches * (HIDDEN_COPIES * hidden + INNER_COPIES * intermediate) * element_bytes
    if config.get("model_type") in ("mistral3", "gemma4"):
        activations += patches**2 * _FLOAT32  # Their attention has a mask.
    embeddings = (1 + deepstack) * tokens * text_hidden * _FLOAT32
    cache = max(ENCODED_IMAGES * embeddings, MIN_CACHE_BYTES)
    return VisionCost(
        weight_bytes=min(
            stored or count_vision_parameters(config, text_hidden, deepstack) * element_bytes,
            MAX_SIZE,
        ),
        working_bytes=min(BASE_BYTES + inputs + activations + embeddings + cache, MAX_SIZE),
        cache_bytes=min(cache, MAX_SIZE),
    )


def count_vision_parameters(config: Mapping[str, Any], text_hidden: int, deepstack: int = 0) -> int:
    """Return the number of weights in the matrices of the encoder and its projector."""
    encoder = config["vision_config"]
    family = str(config.get("model_type"))
    hidden, intermediate = _widths(encoder)
    # A gated MLP has three matrices. Attention, below, always has four.
    matrices = 3 if family in ("qwen2_5_vl", "mistral3", "gemma4") else 2
    layers = _get_dimension(encoder, "depth", _get_dimension(encoder, "num_hidden_layers", 27))
    projector = hidden * text_hidden * _get_dimension(config, "scale_factor", 1) ** 2
    if family.startswith("qwen"):
        merged = hidden * _get_dimension(encoder, "spatial_merge_size", 2) ** 2
        projector = merged * (merged + text_hidden)
    elif family == "mistral3":
        projector += text_hidden**2
    elif family == "gemma4":  # and a large table of positions
        projector += 2 * hidden * _get_dimension(encoder, "position_embedding_size", 10240)
    return layers * hidden * (4 * hidden + matrices * intermediate) + (1 + deepstack) * projector


def _widths(encoder: Mapping[str, Any]) -> tuple[int, int]:
    """Return the encoder's hidden size and the intermediate size of its MLP."""
    hidden = _get_dimension(encoder, "embed_dim", _get_dimension(encoder, "hidden_size", 1152))
    return hidden, _get_dimension(encoder, "intermediate_size", 4 * hidden)


def _largest_image(
    config: Mapping[str, Any], processor: Mapping[str, Any], patch_size: int
) -> _ImageSize:
    """Return the size of the largest image that the processor makes. Tiles are encoded singly."""
    encoder = config["vision_config"]
    size = processor.get("size")
    size = size if isinstance(size, dict) else {}
    image_size = _get_dimension(encoder, "image_size", 896)
    match config.get("model_type"):
        case "idefics3" | "smolvlm":
            patches = max(1, image_size // patch_size) ** 2
            tiles_per_side = cdiv(_get_dimension(size, "longest_edge", 4 * image_size), image_size)
            # A grid of tiles, plus the whole image scaled down.
            tiles = tiles_per_side**2 + 1 if processor.get("do_image_splitting", True) else 1
            tokens = cdiv(tiles * patches, _get_dimension(config, "scale_factor", 2) ** 2)
            return _ImageSize(tiles, patches, tokens)
        case "gemma3":
            patches = max(1, image_size // patch_size) ** 2
            tokens = _get_dimension(config, "mm_tokens_per_image", 256)
            return _ImageSize(1, patches, tokens)
        case "gemma4":
            tokens = _get_dimension(processor, "max_soft_tokens", 280)
            patches = tokens * _get_dimension(encoder, "pooling_kernel_size", 3) ** 2
            return _ImageSize(1, patches, tokens)
        case "mistral3":
            patches = max(1, _get_dimension(size, "longest_edge", image_size) // patch_size) ** 2
            tokens = cdiv(patches, _get_dimension(config, "spatial_merge_size", 2) ** 2)
            return _ImageSize(1, patches, tokens)
    # All other families are treated like Qwen, which merges a square of patches into one token.
    merged = _get_dimension(encoder, "spatial_merge_size", 2) ** 2
    limit = processor.get("max_pixels") or size.get("longest_edge")
    processor_limit = (
        limit // (merged * patch_size**2) if isinstance(limit, int) else MAX_IMAGE_TOKENS
    )
    tokens = max(1, min(processor_limit, MAX_IMAGE_TOKENS))
    return _ImageSize(1, tokens * merged, tokens)


def _get_dimension(settings: Mapping[str, Any], name: str, default: int) -> int:
    value = settings.get(name)
    return value if isinstance(value, int) and 0 < value <= _MAX_DIMENSION else default
