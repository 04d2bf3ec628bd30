"""Finds the tokens with very large noise, without computing the noise of a whole vocabulary.

A token's noise comes from a hash of its id, and only small hashes give large noise. That hash is a
permutation of all 32-bit numbers. So this module inverts the few small hashes, and keeps the
results that are token ids.
"""

import math

import numpy as np
from numpy.typing import NDArray

from pxd.scheduler.sampling import HASH_MULTIPLIERS

_MAX_BITS = 1 << 14
"""With more, a usual vocabulary would mostly have a lucky token."""
_FIRST, _SECOND, _THIRD = (pow(multiplier, -1, 2**32) for multiplier in HASH_MULTIPLIERS)


def _invert_hash(bits: NDArray[np.uint32]) -> NDArray[np.uint32]:
    """Invert `pxd.scheduler.sampling.hash_tokens`, for the key 0."""
    bits = bits * np.uint32(_THIRD)
    bits = (bits ^ (bits >> 13) ^ (bits >> 26)) * np.uint32(_SECOND)
    return (bits ^ (bits >> 16)) * np.uint32(_FIRST)


_ID_BY_BITS = _invert_hash(np.arange(_MAX_BITS + 1, dtype=np.uint32))


def limit_noise_bits(noise: float) -> int:
    """Return the largest hash that can give this much noise, doubled to be safe from rounding."""
    return min(math.ceil(2**33 * math.exp(-max(noise, 0))), 2**32 - 1)


def find_lucky_tokens(key: int, noise: float, vocab_size: int) -> list[int] | None:
    """Return all tokens that may have at least this `noise`; None if that is not rare enough."""
    max_bits = limit_noise_bits(noise)
    if max_bits > _MAX_BITS:
        return None
    ids = _ID_BY_BITS[: max_bits + 1] - np.uint32(key * _FIRST % 2**32)
    tokens: list[int] = ids[ids < vocab_size].tolist()
    return tokens
