"""Scales images for the vision encoder of a GGUF model, and says which tokens stand for them.

The encoder is in the model's mmproj file, which `Projector` describes. Its `resize_steps` are the
(width, height) to which an image is scaled in turn, so the last is the final size. `format_prompt`
returns what stands for an image of that size in a prompt.
"""

import zlib
from collections.abc import Callable
from pathlib import Path

from PIL import Image

from pxd.chat.images.image_files import decode_image, read_image_size
from pxd.chat.images.image_tokens import ImageLayout
from pxd.models.errors import ModelError
from pxd.models.gguf.projector import Projector
from pxd.models.image_inputs import ImageArray, ImageInputs

_FILTERS = {"idefics3": Image.Resampling.LANCZOS, "gemma3": Image.Resampling.BILINEAR}


class GgufImageProcessor:
    """The counterpart of `ModelImageProcessor` for models with an mmproj file."""

    def __init__(self, directory: Path, encode: Callable[[str], list[int]]) -> None:
        self._projector = Projector(directory)
        self._encode = encode
        text = self._projector.kind.token
        self._image_token_id, *extra_ids = encode(text)
        if extra_ids:
            raise ModelError(f"the model has no token {text}; is the mmproj file another model's?")

    def estimate(self, file: bytes) -> int:
        """Return how many tokens an image adds to a prompt, from its header alone."""
        width, height = self._projector.resize_steps(*read_image_size(file))[-1]
        return len(self._encode(self._projector.format_prompt(width, height)))

    def lay_out(self, file: bytes) -> ImageLayout:
        """Decode an image, and return what stands for it in a prompt."""
        projector = self._projector
        width, height = projector.resize_steps(*decode_image(file).size)[-1]
        text = projector.format_prompt(width, height)
        return ImageLayout(
            placeholder=projector.kind.placeholder,
            expansion=zlib.compress(text.encode()),
            token=self._image_token_id,
            token_text=projector.kind.token,
            count=len(self._encode_image_span(text)),
            # Only M-RoPE needs the grid of tokens.
            rows=height // projector.token_size_px if projector.uses_mrope else 0,
            columns=width // projector.token_size_px if projector.uses_mrope else 0,
            bidirectional=projector.bidirectional,
        )

    def preprocess(self, file: bytes) -> ImageInputs:
        """Resize an image for the encoder, into the array `pixels`: uint8 (height, width, 3)."""
        projector = self._projector
        image = decode_image(file)
        method = _FILTERS.get(projector.name, Image.Resampling.BICUBIC)
        for width, height in projector.resize_steps(*image.size):
            # In llama.cpp's order, which decides the rounding.
            image = image.resize((width, image.height), method).resize((width, height), method)
        pixels = ImageArray("uint8", (image.height, image.width, 3), image.tobytes())
        return ImageInputs(
            tuple(self._encode_image_span(projector.format_prompt(*image.size))), {"pixels": pixels}
        )

    def _encode_image_span(self, text: str) -> list[int]:
        """Return the tokens of `text` from its first image token through its last."""
        tokens = self._encode(text)
        start = tokens.index(self._image_token_id)
        end = len(tokens) - tokens[::-1].index(self._image_token_id)
        return tokens[start:end]
