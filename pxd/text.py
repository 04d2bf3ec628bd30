"""Decodes the text that people save, pipe, paste or attach, and encodes lines of JSON.

JSON, TOML and chat templates are UTF-8 by definition, so `decode_utf8` guesses nothing. A user's
own text may have any encoding that Windows programs write, which `decode_user_text` detects.
"""

from typing import NamedTuple

import msgspec

BYTE_ORDER_MARK = "\ufeff"
_ENCODINGS = (
    *("ascii", "utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"),
    *("cp874", "cp932", "gb18030", "cp949", "big5hkscs"),
    *(f"cp{number}" for number in range(1250, 1259)),
)
"""Unicode and Windows' code pages. Each further candidate would make wrong guesses likelier."""
_SEPARATORS_TO_TABS = bytes.maketrans(b"\x01\x1c\x1d\x1e\x1f", b"\t" * 5)
"""Logs and exports have these between their fields, and chardet would take them for binary."""


class TextError(ValueError):
    """Bytes are not the expected text. The message follows the name of their file."""


class UserText(NamedTuple):
    text: str
    guessed_encoding: str = ""
    """The code page that was assumed, which the user must be told. Empty for Unicode."""


def decode_utf8(data: bytes) -> str:
    """Decode a file that must be UTF-8, with or without a byte order mark. Raises `TextError`."""
    try:
        # No such format allows a zero byte, but UTF-16 without a mark would pass as UTF-8.
        return data.replace(b"\0", b"\xff").decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise TextError(f"line {line} is not UTF-8; save the file as UTF-8") from error


def decode_user_text(data: bytes) -> UserText:
    """Decode a user's own text, and give it Unix line ends. Raises `TextError` for binary data."""
    # Imported here, so that commands start faster.
    import chardet

    # By default it reads only the start, which may be ASCII in a file that is not.
    sample = data.translate(_SEPARATORS_TO_TABS)
    detected = chardet.detect(sample, max_bytes=len(data) + 1, include_encodings=_ENCODINGS)
    encoding = detected["encoding"]
    if encoding is None:
        raise TextError("it is not text")
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        raise TextError(f"it is not valid {encoding}; save it as UTF-8") from error
    # ASCII may declare a code page, as HTML does, and is the same text in it.
    is_guess = not (encoding.lower().startswith("utf") or data.isascii())
    return UserText(text.replace("\r\n", "\n"), encoding if is_guess else "")


def strip_saved(text: str) -> str:
    """Return a key or a ticket without what an editor adds when it is saved in a file."""
    return text.removeprefix(BYTE_ORDER_MARK).strip()


def encode_json_line(content: object) -> bytes:
    """Encode `content` as JSON and a line feed, for a stream or a file with a value on each line.

    JSON allows three of Unicode's line ends within a string, but `str.splitlines` cuts there, and
    so do the line readers of httpx and requests.
    """
    data = msgspec.json.encode(content)
    if not data.isascii():
        for line_end in "\x85\u2028\u2029":
            data = data.replace(line_end.encode(), b"\\u%04x" % ord(line_end))
    return data + b"\n"
