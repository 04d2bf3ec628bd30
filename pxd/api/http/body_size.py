"""Estimates and bounds the memory that a JSON body takes once it is decoded.

Text and structure can grow manyfold, and have tight bounds. Files in base64 cannot, and may fill
the rest of a body.

The estimate must not parse the body, since parsing is what could exhaust memory. So it scans bytes:
it sets long ASCII strings aside as possible files, and counts the characters and values of the
rest. Once the body is decoded and the real files are known, `check_text` is called again.
"""

import numpy as np

from pxd.api.errors import ApiError

MAX_TEXT = 16 << 20
"""The maximum bytes of a body, not counting its files."""
MAX_DECODED = 24 << 20
"""The maximum bytes of a body as Python objects, not counting its files."""
VALUE_BYTES = 64
"""The overhead of one decoded JSON value."""
# Numbers that are slow to parse are charged extra: `1e-320` takes as long as a KiB of text.
EXPONENT_BYTES = 1024
DIGIT_BYTES = 8
FREE_DIGITS = 20
"""Digits are charged only beyond this many per value, on average."""
_LONG_STRING = 4096


def decoded_size(body: bytes) -> int:
    """Estimate the bytes that a JSON text takes as Python objects, without making them.

    Raises `ApiError` (413) if that is too much even if all its long ASCII strings are files.
    """
    rest = _without_long_strings(body)
    check_text(rest, len(rest))
    width = _bytes_per_character(rest)
    size = width * len(rest) + _values_size(rest)
    if size > MAX_DECODED:
        raise _too_large(MAX_DECODED, " once it is decoded")
    long_string_bytes = len(body) - len(rest)
    # Long strings that are not files may be joined with wide text, as far as `check_text` allows.
    return size + long_string_bytes + (width - 1) * min(long_string_bytes, MAX_DECODED // width)


def check_text(body: bytes, length: int) -> None:
    """Raise `ApiError` (413) if the body has too much text: `length` bytes outside its files."""
    if length > MAX_TEXT:
        raise _too_large(MAX_TEXT)
    # A character takes at most 4 bytes, so the first test spares small bodies the scan.
    if 4 * length > MAX_DECODED and _bytes_per_character(body) * length > MAX_DECODED:
        raise _too_large(MAX_DECODED, " once it is decoded")


def _too_large(limit: int, when: str = "") -> ApiError:
    message = f"Without its images, the request body takes more than {limit >> 20} MiB{when}"
    return ApiError(413, message, code="request_too_large")


def _bytes_per_character(body: bytes) -> int:
    """Return the widest character size: one emoji makes a whole Python string four bytes wide."""
    # These begin a character above U+FFFF, in UTF-8 or as an escaped surrogate pair.
    if any(
        prefix in body for prefix in (b"\xf0", b"\xf1", b"\xf2", b"\xf3", b"\xf4", b"\\ud", b"\\uD")
    ):
        return 4
    if body.isascii() and b"\\u" not in body:
        return 1
    return 2


def _values_size(body: bytes) -> int:
    """Estimate the bytes that values take beyond their characters: `[[],[],…]` grows twentyfold.

    CPU time is charged by this size too, so exponents and very long numbers count extra.
    """
    # Without escaped backslashes and quotes, every quote opens or closes a string.
    text = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    starts_in_string = False
    byte_counts = np.zeros(256, np.int64)
    num_exponents = 0
    # One MiB at a time, to keep the temporary arrays small.
    for begin in range(0, len(text), 1 << 20):
        part = np.frombuffer(text, np.uint8)[begin : begin + (1 << 20)]
        # A byte is inside a string if an odd number of quotes lead up to it.
        in_string = np.logical_xor.accumulate(part == ord('"')) ^ starts_in_string
        unquoted = part[~in_string]
        starts_in_string = in_string[-1]
        byte_counts += np.bincount(unquoted, minlength=256)
        # `true` and `false` have an "e", too, but not after a digit.
        is_e = (unquoted[1:] | 32) == ord("e")  # Setting this bit makes a letter lowercase.
        follows_digit = unquoted[:-1] <= ord("9")
        num_exponents += int(np.count_nonzero(is_e & follows_digit))

    def count(characters: bytes) -> int:
        return int(byte_counts[list(characters)].sum())

    # Each of `,:[` precedes a value or key. An object counts as three more, as a dict is large.
    num_values = count(b",:[") + 3 * count(b"{")
    num_excess_digits = max(0, count(b"0123456789") - FREE_DIGITS * num_values)
    return (
        VALUE_BYTES * num_values + EXPONENT_BYTES * num_exponents + DIGIT_BYTES * num_excess_digits
    )


def _without_long_strings(body: bytes) -> bytes:
    """Empty the long strings that take one byte for each character, as base64 does."""
    kept = []
    begin = 0
    probe = _LONG_STRING
    # Probing every `_LONG_STRING` bytes hits each long string, and skips most short ones.
    while (closing := body.find(b'"', probe)) >= 0:
        opening = body.rfind(b'"', 0, probe)
        if opening > 0 and closing - opening > _LONG_STRING and _is_narrow(body, opening, closing):
            kept.append(body[begin : opening + 1])
            begin = closing
        probe = closing + _LONG_STRING
    return b"".join((*kept, body[begin:]))


def _is_narrow(body: bytes, opening: int, closing: int) -> bool:
    """Whether two consecutive quotes enclose a whole string, with one byte for each character."""
    run = body[opening + 1 : closing]
    # These follow a closing quote, so the run may lie between two strings and not inside one.
    may_be_between_strings = run[:1] in b",:]} \t\r\n"
    may_be_escaped = b"\\" in (body[opening - 1 : opening], run[-1:])
    if may_be_between_strings or may_be_escaped:
        return False
    if b"\\" not in run:
        return run.isascii()
    # .NET writes base64's "+" as \u002B. More escapes than base64 needs would be slow to parse.
    is_sparse = run.count(b"\\") < len(run) // 16
    return is_sparse and run.isascii() and run.count(b"\\u") == run.count(b"\\u00")
