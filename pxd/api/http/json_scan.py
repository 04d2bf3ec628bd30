"""Measures raw JSON without parsing it, so that oversized requests can be rejected first.

This runs on the event loop for bodies of many megabytes. It therefore uses `bytes` methods and
NumPy, and never loops over characters in Python.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

_LONG_STRING_BYTES = 4096
_CHUNK_BYTES = 1 << 20  # keeps NumPy's temporary arrays small
# How a character above U+FFFF begins: in UTF-8, or as an escaped surrogate pair.
_FOUR_BYTE_CHARACTER_PREFIXES = (b"\xf0", b"\xf1", b"\xf2", b"\xf3", b"\xf4", b"\\ud", b"\\uD")


class JsonCounts(NamedTuple):
    """Approximate counts of what a JSON text contains outside its strings."""

    num_values: int  # including the keys of objects
    num_objects: int
    num_digits: int
    num_exponents: int


def max_bytes_per_character(body: bytes) -> int:
    """Return an upper bound on the bytes per character of the Python strings in `body`."""
    if any(prefix in body for prefix in _FOUR_BYTE_CHARACTER_PREFIXES):
        return 4
    if body.isascii() and b"\\u" not in body:
        return 1
    return 2


def count_json_syntax(body: bytes) -> JsonCounts:
    """Count by punctuation: `{"a": [1, 2e5]}` has 3 values, 1 object, 3 digits and 1 exponent."""
    histogram = np.zeros(256, np.int64)
    num_exponents = 0
    for chunk in _iter_bytes_outside_strings(body):
        histogram += np.bincount(chunk, minlength=256)
        is_e = (chunk == ord("e")) | (chunk == ord("E"))
        # The "e" of `true` and `false` follows a letter, and letters come after digits in ASCII.
        may_be_digit = chunk <= ord("9")
        num_exponents += int(np.count_nonzero(may_be_digit[:-1] & is_e[1:]))
    return JsonCounts(
        num_values=int(histogram[list(b",:[")].sum()),  # Each of these precedes a value or a key.
        num_objects=int(histogram[ord("{")]),
        num_digits=int(histogram[list(b"0123456789")].sum()),
        num_exponents=num_exponents,
    )


def _iter_bytes_outside_strings(body: bytes) -> Iterator[np.ndarray]:
    """Yield `body` in uint8 chunks, without the contents of its strings."""
    # Once escaped backslashes and quotes are gone, every quote opens or closes a string.
    unescaped = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    starts_in_string = False
    for start in range(0, len(unescaped), _CHUNK_BYTES):
        chunk = np.frombuffer(unescaped, np.uint8)[start : start + _CHUNK_BYTES]
        # A running XOR toggles at each quote.
        is_in_string = np.logical_xor.accumulate(chunk == ord('"'))
        if starts_in_string:
            is_in_string = ~is_in_string
        yield chunk[~is_in_string]
        starts_in_string = bool(is_in_string[-1])


def strip_long_ascii_strings(body: bytes) -> bytes:
    """Empty the strings that may be base64 files: `{"data": "iVBOR..."}` becomes `{"data": ""}`.

    When in doubt, a string is kept. That is the safe choice, since it then counts as text.
    """
    kept_parts = []
    keep_from = 0
    # Jumping ahead by `_LONG_STRING_BYTES` lands in every long string, and skips most short ones.
    position = _LONG_STRING_BYTES
    while (right_quote := body.find(b'"', position)) >= 0:
        left_quote = body.rfind(b'"', 0, position)
        is_long = left_quote > 0 and right_quote - left_quote > _LONG_STRING_BYTES
        if (
            is_long
            and _encloses_whole_string(body, left_quote, right_quote)
            and _may_be_base64(body[left_quote + 1 : right_quote])
        ):
            kept_parts.append(body[keep_from : left_quote + 1])
            keep_from = right_quote
        position = right_quote + _LONG_STRING_BYTES
    kept_parts.append(body[keep_from:])
    return b"".join(kept_parts)


def _encloses_whole_string(body: bytes, left_quote: int, right_quote: int) -> bool:
    """Whether two consecutive quotes are certain to open and close one string."""
    may_be_escaped = ord("\\") in (body[left_quote - 1], body[right_quote - 1])
    # In `"a", [1, 2], "b"`, the middle two quotes enclose the gap between two strings.
    may_be_gap = body[left_quote + 1] in b",:]} \t\r\n"
    return not may_be_escaped and not may_be_gap


def _may_be_base64(content: bytes) -> bool:
    """Whether a string's raw content decodes quickly, and to one byte per character."""
    if not content.isascii():
        return False
    if b"\\" not in content:
        return True
    # Allow a few escapes, since .NET writes base64's "+" as \u002B. Many would be slow to parse.
    if content.count(b"\\") >= len(content) // 16:
        return False
    return content.count(b"\\u") == content.count(b"\\u00")  # no escape above U+00FF
