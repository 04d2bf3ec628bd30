"""Converts plain floats in NumPy, which has no bfloat16 and holds it as uint16."""

from typing import Any

import numpy as np

NUMPY_DTYPES: dict[str, "np.dtype[Any]"] = {
    "F32": np.dtype("<f4"),
    "F16": np.dtype("<f2"),
    "BF16": np.dtype("<u2"),
}
"""The float dtypes by their names in safetensors."""


def to_float32(stored: np.ndarray) -> np.ndarray:
    """Copy an array of one of `NUMPY_DTYPES` to float32 of the same shape."""
    if stored.dtype == NUMPY_DTYPES["BF16"]:
        return (stored.astype(np.uint32) << 16).view(np.float32)
    return stored.astype(np.float32)


def to_bfloat16(values: np.ndarray) -> np.ndarray:
    """Round floats to bfloat16, as uint16 of the same shape."""
    words = np.ascontiguousarray(values, np.float32).view(np.uint32)
    # Adding the lowest bit that is kept rounds ties to even.
    rounded: np.ndarray = words + 0x7FFF + ((words >> 16) & 1)
    return (rounded >> 16).astype(np.uint16)
