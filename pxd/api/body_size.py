"""Estimates and bounds the memory that a JSON body takes once it is decoded.

Text and structure can grow manyfold, and have tight bounds. Files in base64 cannot, and may fill
the rest of a body.
"""

import numpy as np

from pxd.api.errors import ApiError

MAX_TEXT = 16 << 20
"""Bytes of a body without its files."""
MAX_DECODED = 24 << 20
"""Bytes that those may take once they are decoded."""
VALUE_BYTES = 64
EXPONENT_BYTES, DIGIT_BYTES, FREE_DIGITS = 1024, 8, 20
"""What numbers that are slow to convert count for: `1e-320` takes as long as a KiB of text."""
_LONG_STRING = 4096


def decoded_size(body: bytes) -> int:
    """Estimate the bytes that a JSON text takes as Python objects, without making them.

    Raises `ApiError` (413) if that is too much even if all its long ASCII strings are files.
    """
    rest = _without_long_strings(body)
    check_text(rest, len(rest))
    width = _width(rest)
    if (size := width * len(rest) + _values_size(rest)) > MAX_DECODED:
        raise _too_large(MAX_DECODED, " once it is decoded")
    long = len(body) - len(rest)
    # Those that are no files may be joined with wide text, as far as `check_text` allows.
    return size + long + (width - 1) * min(long, MAX_DECODED // width)


def check_text(body: bytes, length: int) -> None:
    """Raises `ApiError` (413) if it is too much that `length` bytes of a body are not files."""
    if length > MAX_TEXT:
        raise _too_large(MAX_TEXT)
    if 4 * length > MAX_DECODED and _width(body) * length > MAX_DECODED:
        raise _too_large(MAX_DECODED, " once it is decoded")


def _too_large(limit: int, when: str = "") -> ApiError:
    message = f"Without its images, the request body takes more than {limit >> 20} MiB{when}"
    return ApiError(413, message, code="request_too_large")


def _width(body: bytes) -> int:
    """Bytes for each character: one emoji makes all characters of its string four bytes wide."""
    wide = any(prefix in body for prefix in (b"\xf0", b"\xf3", b"\xf4", b"\\ud", b"\\uD"))
    return 4 if wide else 1 if body.isascii() and b"\\u" not in body else 2


def _values_size(body: bytes) -> int:
    """What the values take beside their characters: `[[],[],…]` grows twentyfold. Time is charged
    by this size, too, so exponents and very long numbers count for more."""
    text, quoted = body.replace(b"\\\\", b"").replace(b'\\"', b""), False
    counts, exponents = np.zeros(256, np.int64), 0
    for begin in range(0, len(text), 1 << 20):
        part = np.frombuffer(text, np.uint8)[begin : begin + (1 << 20)]
        in_string = np.logical_xor.accumulate(part == ord('"')) ^ quoted
        bare, quoted = part[~in_string], in_string[-1]
        counts += np.bincount(bare, minlength=256)
        # `true` and `false` have an "e", too, but not after a digit.
        exponents += int(np.count_nonzero((bare[1:] | 32 == ord("e")) & (bare[:-1] <= ord("9"))))

    def count(characters: bytes) -> int:
        return int(counts[list(characters)].sum())

    values = count(b",:[") + 3 * count(b"{")
    digits = max(0, count(b"0123456789") - FREE_DIGITS * values)
    return VALUE_BYTES * values + EXPONENT_BYTES * exponents + DIGIT_BYTES * digits


def _without_long_strings(body: bytes) -> bytes:
    """Empty the long strings that take one byte for each character, as base64 does."""
    kept, begin, probe = [], 0, _LONG_STRING
    while (closing := body.find(b'"', probe)) >= 0:
        opening = body.rfind(b'"', 0, probe)
        if opening > 0 and closing - opening > _LONG_STRING and _is_narrow(body, opening, closing):
            kept.append(body[begin : opening + 1])
            begin = closing
        probe = closing + _LONG_STRING
    return b"".join((*kept, body[begin:]))


def _is_narrow(body: bytes, opening: int, closing: int) -> bool:
    """Whether two neighbouring quotes enclose a whole string, with one byte for each character."""
    run = body[opening + 1 : closing]
    # Only these can follow a string's end; at anything else the parser would stop.
    if run[:1] in b",:]} \t\r\n" or b"\\" in (body[opening - 1 : opening], run[-1:]):
        return False
    if b"\\" not in run:
        return run.isascii()
    # .NET writes base64's "+" as \u002B. More escapes than base64 needs would be slow to parse.
    is_sparse = run.count(b"\\") < len(run) // 16
    return is_sparse and run.isascii() and run.count(b"\\u") == run.count(b"\\u00")
