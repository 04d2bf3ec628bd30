"""Rejects JSON request bodies that would take too much memory once they are parsed.

A limit on the raw size is not enough: `[[],[],[],...]` grows twentyfold as Python objects, and one
emoji makes every character of a Python string take four bytes. Base64 images do not grow, so they
are exempt from the limits here.

A body is checked twice:

1. Before parsing, `estimate_decoded_bytes` assumes that every long ASCII string is an image.
2. After parsing, when the real images are known, `check_text_size` checks all the rest.
"""

from pxd.api.errors import ApiError
from pxd.api.http.json_scan import (
    JsonCounts,
    count_json_syntax,
    max_bytes_per_character,
    strip_long_ascii_strings,
)
from pxd.api_types.inference import MAX_TEXT_BYTES

MAX_DECODED_BYTES = 24 << 20
"""The maximum size of a body as Python objects, not counting images."""

BYTES_PER_VALUE = 64
EXTRA_VALUES_PER_DICT = 3
"""A dict is large, so it counts as this many more values."""

# A caller's CPU quota is charged by the estimated size too, so numbers that are slow to parse get a
# penalty. For example, `1e-320` takes as long as a KiB of text.
PENALTY_BYTES_PER_EXPONENT = 1024
PENALTY_BYTES_PER_DIGIT = 8
FREE_DIGITS_PER_VALUE = 20


def estimate_decoded_bytes(body: bytes) -> int:
    """Estimate the size of a JSON body as Python objects, without parsing it.

    Raises:
        ApiError: The body is too large even if all its long ASCII strings are images (413).
    """
    stripped = strip_long_ascii_strings(body)
    check_text_size(stripped, len(stripped))
    bytes_per_char = max_bytes_per_character(stripped)
    overhead_bytes = _estimate_overhead_bytes(count_json_syntax(stripped))
    decoded_bytes = bytes_per_char * len(stripped) + overhead_bytes
    if decoded_bytes > MAX_DECODED_BYTES:
        raise _too_large_error(MAX_DECODED_BYTES, " once it is decoded")

    # A long string may turn out to be prompt text, and then widens when it is joined with the other
    # text. Assume that for as many characters as the second check would let through.
    num_long_chars = len(body) - len(stripped)
    num_text_chars = min(num_long_chars, MAX_DECODED_BYTES // bytes_per_char)
    num_image_chars = num_long_chars - num_text_chars
    return decoded_bytes + bytes_per_char * num_text_chars + num_image_chars


def check_text_size(body: bytes, num_text_bytes: int) -> None:
    """Raise `ApiError` (413) if the `num_text_bytes` of `body` outside its images are too many."""
    if num_text_bytes > MAX_TEXT_BYTES:
        raise _too_large_error(MAX_TEXT_BYTES)
    if 4 * num_text_bytes <= MAX_DECODED_BYTES:
        return  # It fits even at four bytes per character, so skip the scan.
    if max_bytes_per_character(body) * num_text_bytes > MAX_DECODED_BYTES:
        raise _too_large_error(MAX_DECODED_BYTES, " once it is decoded")


def _estimate_overhead_bytes(counts: JsonCounts) -> int:
    """Estimate what the parsed values cost in addition to their characters."""
    num_values = counts.num_values + EXTRA_VALUES_PER_DICT * counts.num_objects
    num_excess_digits = max(0, counts.num_digits - FREE_DIGITS_PER_VALUE * num_values)
    return (
        BYTES_PER_VALUE * num_values
        + PENALTY_BYTES_PER_EXPONENT * counts.num_exponents
        + PENALTY_BYTES_PER_DIGIT * num_excess_digits
    )


def _too_large_error(limit: int, suffix: str = "") -> ApiError:
    message = f"Without its images, the request body takes more than {limit >> 20} MiB{suffix}"
    return ApiError(413, message, code="request_too_large")
