"""Reads from the header of an mmproj file how images are resized, and how many tokens they take.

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
from pxd.models.formats.gguf import read_header
from pxd.models.gguf.directory import MMPROJ, read_metadata_value, read_model_header
from pxd.planning.cost.vision import ENCODED_IMAGES, MAX_IMAGE_TOKENS, MIN_CACHE_BYTES
from pxd.planning.model import VisionCost
from pxd.units import cdiv

_Size = Annotated[int, msgspec.Meta(ge=0, le=1 << 16)]
_FLOAT32_BYTES = 4
_BASE_BYTES = 128 << 20
"""Mostly for the copy of the vocabulary that llama.cpp wants with an encoder."""


class ProjectorKind(NamedTuple):
    """How one type of projector represents images in a prompt."""

    architectures: tuple[str, ...]
    """The architectures of the language models that the projector fits."""
    placeholder: str
    """What the chat template writes for an image."""
    token: str
    """The token that embeddings replace."""
    start_marker: str = ""
    end_marker: str = ""
    merge_size: int = 1
    """A token covers `merge_size` x `merge_size` patches, unless the file says otherwise."""
    min_tokens: int = 8
    max_tokens: int = MAX_IMAGE_TOKENS


_QWEN = ProjectorKind(
    architectures=("qwen2vl", "qwen3vl", "qwen3vlmoe", "qwen35", "qwen35moe"),
    placeholder="<|image_pad|>",
    token="<|image_pad|>",
    merge_size=2,
)
_GEMMA4 = ProjectorKind(
    architectures=("gemma4",),
    placeholder="<|image|>",
    token="<|image|>",
    start_marker="<|image>",
    end_marker="<image|>",
    merge_size=3,
    min_tokens=70,
    max_tokens=280,
)
KINDS = {
    "idefics3": ProjectorKind(architectures=("llama",), placeholder="<image>", token="<image>"),
    # Its files lack <image_soft_token>.
    "gemma3": ProjectorKind(
        architectures=("gemma3",),
        placeholder="<start_of_image>",
        token="<pad>",
        start_marker="<start_of_image>",
        end_marker="<end_of_image>",
        merge_size=4,
    ),
    "gemma4v": _GEMMA4,
    "gemma4uv": _GEMMA4,
    "pixtral": ProjectorKind(
        architectures=("llama", "mistral3", "mistral4"),
        placeholder="[IMG]",
        token="[IMG]",
        end_marker="[IMG_END]",
        max_tokens=1024,
    ),
    **dict.fromkeys(("qwen2vl_merger", "qwen2.5vl_merger", "qwen3vl_merger"), _QWEN),
}
"""By llama.cpp's projector type."""


class Projector:
    """The image geometry of a GGUF model's vision encoder. Raises `ModelError` if unsupported."""

    def __init__(self, directory: Path) -> None:
        self._header = read_header(directory / MMPROJ)
        model_header = read_model_header(directory)
        name = read_metadata_value(self._header, "clip.projector_type", str, "")
        self.name = name or read_metadata_value(self._header, "clip.vision.projector_type", str, "")
        kind = KINDS.get(self.name)
        if kind is None or model_header.architecture not in kind.architectures:
            raise ModelError(
                f"pxd cannot run the projector {self.name[:40]!r} of its mmproj file with "
                f"{model_header.architecture[:40]}"
            )
        self.kind = kind
        self.uses_mrope = kind is _QWEN
        """Whether image tokens have positions by row and column (multimodal RoPE)."""
        self.is_tiled = self.name == "idefics3"
        self._hidden_size = read_metadata_value(model_header, ".embedding_length", _Size)
        self.deepstack_layers = read_metadata_value(model_header, ".n_deepstack_layers", _Size, 0)
        is_small = self._hidden_size in (1536, 2560)  # Gemma 4 E2B and E4B
        self.bidirectional = self.name == "gemma3" or (kind is _GEMMA4 and not is_small)
        """Whether the tokens of an image attend to each other in both directions."""
        self._merge_size = (
            self._vision_setting("projector.scale_factor")
            or self._vision_setting("spatial_merge_size")
            or kind.merge_size
        )
        self.token_size_px = self._vision_setting("patch_size") * self._merge_size
        """The pixels along the side of a token."""
        has_fixed_input = self.is_tiled or self.name == "gemma3"
        self.tile_size_px = (
            self._vision_setting("image_size") if has_fixed_input else self.token_size_px
        )
        """An image's sides are multiples of this. Without a fixed input size, a tile is a token."""
        self._max_edge_pixels = self._vision_setting("preproc_image_size") or (
            4 * self.tile_size_px if self.is_tiled else 0
        )
        """The limit for an image's longer edge; 0 if the encoder has none."""
        self._check_sizes()
        self._min_tokens = self._read_min_tokens()

    def _check_sizes(self) -> None:
        longest_edge = self._max_edge_pixels or self.tile_size_px
        plausible_edge = min(128 * self.token_size_px, 4096)
        if not 0 < self.token_size_px <= self.tile_size_px <= longest_edge <= plausible_edge:
            raise ModelError("its mmproj file has impossible sizes; pull it again")

    def _read_min_tokens(self) -> int:
        """Return the tokens to which a small image is scaled up. Only Qwen's files can raise it."""
        min_pixels = read_metadata_value(self._header, "clip.vision.image_min_pixels", int, 0)
        declared: int = min_pixels // self.token_size_px**2 if self.kind is _QWEN else 0
        return min(max(declared, self.kind.min_tokens), MAX_IMAGE_TOKENS // 4)

    def _vision_setting(self, name: str) -> int:
        """Return an integer from the encoder's metadata; 0 if it is missing."""
        return int(read_metadata_value(self._header, f"clip.vision.{name}", _Size, 0))

    def resize_steps(self, width: int, height: int) -> list[tuple[int, int]]:
        """Return the sizes in pixels to which an image is scaled, one after the other."""
        if self.name == "gemma3":
            return [(self.tile_size_px, self.tile_size_px)]
        if self._max_edge_pixels:
            return self._fit_longest_edge(width, height)
        return [self._fit_token_limits(width, height)]

    def _fit_longest_edge(self, width: int, height: int) -> list[tuple[int, int]]:
        """Scale to the limit for the longer edge, then round up to whole tiles.

        A tiled encoder also scales small images up, and resizes twice. With a limit of 2048 and
        tiles of 512, 1000 x 600 becomes 2048 x 1228, and then 2048 x 1536.
        """
        longer = max(width, height)
        edge = self._max_edge_pixels if self.is_tiled else min(self._max_edge_pixels, longer)
        width = max(1, width * edge // longer)
        height = max(1, height * edge // longer)
        sizes = []
        if self.is_tiled:
            width += width % 2
            height += height % 2
            sizes.append((width, height))
        sizes.append(
            (
                cdiv(width, self.tile_size_px) * self.tile_size_px,
                cdiv(height, self.tile_size_px) * self.tile_size_px,
            )
        )
        return sizes

    def _fit_token_limits(self, width: int, height: int) -> tuple[int, int]:
        """Round to whole tiles, and rescale if that makes too few or too many tokens."""
        nudge = 0 if self.kind is _QWEN else 1e-6  # Only Qwen rounds halves to even numbers.
        columns = max(1, round(width / self.tile_size_px + nudge))
        rows = max(1, round(height / self.tile_size_px + nudge))
        max_tokens = self.kind.max_tokens
        is_too_small = columns * rows < self._min_tokens
        if is_too_small or columns * rows > max_tokens:
            limit = self._min_tokens if is_too_small else max_tokens
            to_integer = math.ceil if is_too_small else math.floor
            # Tokens per pixel along a side, so that columns * rows is about `limit`.
            scale = math.sqrt(limit / (width * height))
            columns = min(max(1, to_integer(width * scale)), max_tokens)
            rows = min(max(1, to_integer(height * scale)), max_tokens)
        return columns * self.tile_size_px, rows * self.tile_size_px

    def format_prompt(self, width: int, height: int) -> str:
        """Return the prompt text for an image that has been scaled to this size."""
        if self.is_tiled:
            return self._format_tiled_prompt(width, height)
        columns, rows = width // self.token_size_px, height // self.token_size_px
        num_tokens = columns * rows
        if self.name == "pixtral":
            num_tokens += rows - 1  # Its encoder emits a break token between rows.
        return self.kind.start_marker + self.kind.token * num_tokens + self.kind.end_marker

    def _format_tiled_prompt(self, width: int, height: int) -> str:
        """Return Idefics3's format: one line for each row of tiles, then the thumbnail."""
        separator = "<fake_token_around_image>"
        tile_tokens = self.kind.token * (self.tile_size_px // self.token_size_px) ** 2
        lines = []
        for row in range(height // self.tile_size_px):
            line = ""
            for column in range(width // self.tile_size_px):
                line += f"{separator}<row_{row + 1}_col_{column + 1}>{tile_tokens}"
            lines.append(line)
        return "\n".join(lines) + f"\n\n{separator}<global-img>{tile_tokens}{separator}"

    @property
    def max_tokens(self) -> int:
        """The max number of tokens from one pass of the encoder, without separators."""
        has_fixed_input = self.tile_size_px > self.token_size_px
        if has_fixed_input:
            return cdiv(self.tile_size_px, self.token_size_px) ** 2
        if self._max_edge_pixels:
            return cdiv(self._max_edge_pixels, self.token_size_px) ** 2
        return self.kind.max_tokens

    def cost(self) -> VisionCost:
        """Estimate the encoder's memory. llama.cpp computes in float32, and reuses the memory of
        each layer."""
        patches = self.max_tokens * self._merge_size**2
        values_per_patch = 4 * self._vision_setting("embedding_length")
        values_per_patch += 2 * self._vision_setting("feed_forward_length")
        if self.name == "qwen2.5vl_merger":
            values_per_patch += 2 * patches  # the mask of its windows
        passes = 1
        if self.is_tiled:
            tiles_per_side = math.ceil(self._max_edge_pixels / self.tile_size_px)
            passes = tiles_per_side**2 + 1  # One more for the thumbnail.
        tokens = passes * self.max_tokens
        rgb_image_bytes = _FLOAT32_BYTES * 3 * tokens * self.token_size_px**2
        pixel_bytes = 3 * rgb_image_bytes  # Allow for three copies.
        embedding_bytes = _FLOAT32_BYTES * (1 + self.deepstack_layers) * tokens * self._hidden_size
        cache_bytes = max(ENCODED_IMAGES * embedding_bytes, MIN_CACHE_BYTES)
        pass_bytes = _FLOAT32_BYTES * patches * values_per_patch + pixel_bytes + 2 * embedding_bytes
        return VisionCost(
            weight_bytes=sum(tensor.nbytes for tensor in self._header.tensors.values()),
            working_bytes=_BASE_BYTES + pass_bytes + cache_bytes,
            cache_bytes=cache_bytes,
        )
