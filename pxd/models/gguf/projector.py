"""Reads from the header of an mmproj file what its vision encoder makes of an image.

The node that takes a request has neither the encoder's weights nor, perhaps, llama.cpp. So pxd
chooses an image's size, as the model's makers do, and gives llama.cpp an image of that size.

The encoder cuts an image into square patches, and merges a square of patches into each token. A
tiled encoder (Idefics3) runs once for each tile of the image, and once for a thumbnail of all of
it.
"""

import math
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec

from pxd.models.errors import ModelError
from pxd.models.gguf.directory import MMPROJ, read_metadata_value, read_model
from pxd.planning.cost.vision import ENCODED_IMAGES, MAX_IMAGE_TOKENS, MIN_CACHE_BYTES
from pxd.planning.model import VisionCost
from pxd.units import cdiv
from pxd.weights.gguf import read_header

_Size = Annotated[int, msgspec.Meta(ge=0, le=1 << 16)]
_BASE_BYTES = 128 << 20
"""Mostly for the copy of the vocabulary that llama.cpp wants with an encoder."""


class Kind(NamedTuple):
    """How one type of projector represents images in a prompt."""

    architectures: tuple[str, ...]
    """The architectures of the language models that the projector fits."""
    placeholder: str
    """What the chat template writes for an image."""
    token: str
    """The token that embeddings replace."""
    around: tuple[str, str] = ("", "")
    """The text before and after an image's tokens."""
    merge: int = 1
    """By default, the patches along the side of a token."""
    tokens: tuple[int, int] = (8, MAX_IMAGE_TOKENS)
    """The min and max number of tokens for an image of any shape."""


_QWEN = Kind(
    ("qwen2vl", "qwen3vl", "qwen3vlmoe", "qwen35", "qwen35moe"),
    "<|image_pad|>",
    "<|image_pad|>",
    merge=2,
)
_GEMMA4 = Kind(
    ("gemma4",),
    "<|image|>",
    "<|image|>",
    around=("<|image>", "<image|>"),
    merge=3,
    tokens=(70, 280),
)
KINDS = {
    "idefics3": Kind(("llama",), "<image>", "<image>"),
    # Its files lack <image_soft_token>.
    "gemma3": Kind(
        ("gemma3",),
        "<start_of_image>",
        "<pad>",
        around=("<start_of_image>", "<end_of_image>"),
        merge=4,
    ),
    "gemma4v": _GEMMA4,
    "gemma4uv": _GEMMA4,
    "pixtral": Kind(
        ("llama", "mistral3", "mistral4"),
        "[IMG]",
        "[IMG]",
        around=("", "[IMG_END]"),
        tokens=(8, 1024),
    ),
    **dict.fromkeys(("qwen2vl_merger", "qwen2.5vl_merger", "qwen3vl_merger"), _QWEN),
}
"""By llama.cpp's projector type."""


class Projector:
    """The encoder in a model's directory. Raises `ModelError`, with a clause about "it", if pxd
    cannot run it."""

    def __init__(self, directory: Path) -> None:
        self._header = read_header(directory / MMPROJ)
        model_header = read_model(directory)
        name = read_metadata_value(self._header, "clip.projector_type", str, "")
        self.name = name or read_metadata_value(self._header, "clip.vision.projector_type", str, "")
        kind = KINDS.get(self.name)
        if kind is None or model_header.architecture not in kind.architectures:
            raise ModelError(
                f"pxd cannot run the projector {self.name[:40]!r} of its mmproj file with "
                f"{model_header.architecture[:40]}"
            )
        self.kind = kind
        self.mrope = kind is _QWEN
        """Whether image tokens have positions by row and column (multimodal RoPE)."""
        self.tiled = self.name == "idefics3"
        self._hidden_size = read_metadata_value(model_header, ".embedding_length", _Size)
        self.deepstack_layers = read_metadata_value(model_header, ".n_deepstack_layers", _Size, 0)
        is_small = self._hidden_size in (1536, 2560)  # Gemma 4 E2B and E4B
        self.bidirectional = self.name == "gemma3" or (kind is _GEMMA4 and not is_small)
        """Whether the tokens of an image attend to each other in both directions."""
        self._merge = (
            self._vision_setting("projector.scale_factor")
            or self._vision_setting("spatial_merge_size")
            or kind.merge
        )
        self.side = self._vision_setting("patch_size") * self._merge
        """The pixels along the side of a token."""
        self.tile = (
            self._vision_setting("image_size") if self.tiled or self.name == "gemma3" else self.side
        )
        """An image's sides are multiples of this."""
        self._max_edge_pixels = self._vision_setting("preproc_image_size") or (
            4 * self.tile if self.tiled else 0
        )
        """The limit for an image's longer edge; 0 if the encoder has none."""
        longest = self._max_edge_pixels or self.tile
        if not 0 < self.side <= self.tile <= longest <= min(128 * self.side, 4096):
            raise ModelError("its mmproj file has impossible sizes; pull it again")
        min_pixels = read_metadata_value(self._header, "clip.vision.image_min_pixels", int, 0)
        if not self.mrope:
            min_pixels = 0
        self._min_tokens = min(
            max(min_pixels // self.side**2, kind.tokens[0]), MAX_IMAGE_TOKENS // 4
        )

    def _vision_setting(self, name: str) -> int:
        """Return an integer from the encoder's metadata; 0 if it is missing."""
        return int(read_metadata_value(self._header, f"clip.vision.{name}", _Size, 0))

    def sizes(self, width: int, height: int) -> list[tuple[int, int]]:
        """Return the sizes in pixels to which an image is scaled, one after the other."""
        if self.name == "gemma3":
            return [(self.tile, self.tile)]
        if self._max_edge_pixels:
            return self._fit_longest_edge(width, height)
        return [self._fit_token_limits(width, height)]

    def _fit_longest_edge(self, width: int, height: int) -> list[tuple[int, int]]:
        """Scale to the limit for the longer edge, then round up to whole tiles."""
        longer = max(width, height)
        edge = self._max_edge_pixels if self.tiled else min(self._max_edge_pixels, longer)
        width = max(1, width * edge // longer)
        height = max(1, height * edge // longer)
        sizes = []
        if self.tiled:
            width += width % 2
            height += height % 2
            sizes.append((width, height))
        sizes.append((cdiv(width, self.tile) * self.tile, cdiv(height, self.tile) * self.tile))
        return sizes

    def _fit_token_limits(self, width: int, height: int) -> tuple[int, int]:
        """Round to whole tiles, and rescale if that makes too few or too many tokens."""
        nudge = 0 if self.mrope else 1e-6  # Only Qwen rounds halves to even numbers.
        columns = max(1, round(width / self.tile + nudge))
        rows = max(1, round(height / self.tile + nudge))
        _, max_tokens = self.kind.tokens
        is_too_small = columns * rows < self._min_tokens
        if is_too_small or columns * rows > max_tokens:
            limit = self._min_tokens if is_too_small else max_tokens
            to_integer = math.ceil if is_too_small else math.floor
            scale = math.sqrt(limit / (width * height))
            columns = min(max(1, to_integer(width * scale)), max_tokens)
            rows = min(max(1, to_integer(height * scale)), max_tokens)
        return columns * self.tile, rows * self.tile

    def text(self, width: int, height: int) -> str:
        """Return what stands in a prompt for an image that has been scaled to this size."""
        token = self.kind.token
        before, after = self.kind.around
        if self.tiled:
            fake = "<fake_token_around_image>"
            tile = token * (self.tile // self.side) ** 2
            lines = (
                "".join(f"{fake}<row_{y + 1}_col_{x + 1}>{tile}" for x in range(width // self.tile))
                for y in range(height // self.tile)
            )
            return "\n".join(lines) + f"\n\n{fake}<global-img>{tile}{fake}"
        columns, rows = width // self.side, height // self.side
        breaks = rows - 1 if self.name == "pixtral" else 0  # The encoder makes them, too.
        return before + token * (columns * rows + breaks) + after

    @property
    def max_tokens(self) -> int:
        """The max number of tokens from one pass of the encoder, without separators."""
        edge = self.tile if self.tile > self.side else self._max_edge_pixels
        # Without a limit for the edge, the projector's limit for tokens applies.
        return math.ceil(edge / self.side) ** 2 or self.kind.tokens[1]

    def cost(self) -> VisionCost:
        """Estimate the encoder's memory. llama.cpp computes in float32, and reuses the memory of
        each layer."""
        patches = self.max_tokens * self._merge**2
        values_per_patch = 4 * self._vision_setting("embedding_length")
        values_per_patch += 2 * self._vision_setting("feed_forward_length")
        if self.name == "qwen2.5vl_merger":
            values_per_patch += 2 * patches  # the mask of its windows
        passes = math.ceil(self._max_edge_pixels / self.tile) ** 2 + 1 if self.tiled else 1
        tokens = passes * self.max_tokens
        # Below, 4 is the bytes of a float32.
        pixel_bytes = 4 * 3 * 3 * tokens * self.side**2
        embedding_bytes = 4 * (1 + self.deepstack_layers) * tokens * self._hidden_size
        cache_bytes = max(ENCODED_IMAGES * embedding_bytes, MIN_CACHE_BYTES)
        pass_bytes = 4 * patches * values_per_patch + pixel_bytes + 2 * embedding_bytes
        return VisionCost(
            weight_bytes=sum(tensor.nbytes for tensor in self._header.tensors.values()),
            working_bytes=_BASE_BYTES + pass_bytes + cache_bytes,
            cache_bytes=cache_bytes,
        )
