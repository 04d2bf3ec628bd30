"""Defines what a model's processor makes of one image, and its vision encoder takes."""

from typing import Literal

import msgspec
import numpy as np

from pxd.bounds import Count, TokenId


class ImageArray(msgspec.Struct, frozen=True):
    """A NumPy array that can cross a socket: row-major and little-endian."""

    dtype: Literal["float32", "int64", "bool", "uint8"]
    shape: tuple[Count, ...]
    data: bytes

    @classmethod
    def of(cls, array: np.ndarray) -> "ImageArray":
        """Convert any array of floats, integers or booleans."""
        if array.dtype.kind == "f":
            return cls("float32", array.shape, array.astype("<f4", copy=False).tobytes())
        if array.dtype.kind == "b":
            return cls("bool", array.shape, array.tobytes())
        return cls("int64", array.shape, array.astype("<i8", copy=False).tobytes())

    def numpy(self) -> np.ndarray:
        """A read-only view. Raises `ValueError` if `data` does not fit the shape."""
        return np.frombuffer(self.data, self.dtype).reshape(self.shape)


class ImageInputs(msgspec.Struct, frozen=True):
    """One image, preprocessed."""

    tokens: tuple[TokenId, ...]
    """The tokens of the image's `ImageSpan`."""
    arrays: dict[str, ImageArray]
    """What transformers' image processor returns for this image alone, by the names of the model's
    arguments: `pixel_values`, `image_grid_thw` and so on. llama.cpp takes only `pixels`."""
