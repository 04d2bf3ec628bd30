"""Decodes the text that people save, pipe, paste or attach, and encodes lines of JSON.

JSON, TOML and chat templates are UTF-8 by definition, so `decode_utf8` guesses nothing. A user's
own text may have any encoding that Windows programs write, which `decode_user_text` detects.
"""

import re
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

BYTE_ORDER_MARK = "\ufeff"
UTF_8 = "UTF-8"
_ENCODINGS = (
    *("ascii", "utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"),
    *("cp1252", "cp932", "gb18030"),
)
"""Unicode, and the code pages that even a short text tells apart."""
_RUSSIAN_AND_KOREAN = ("cp1251", "cp949")
"""Their words have bytes above 127 in a row. A lone one is rather a pound sign or an accent."""
_LANGUAGES = {
    "cp1250": "bs|cs|hr|hu|pl|ro|sk|sl|sq|sr",
    "cp1253": "el",
    "cp1254": "az|tr",
    "cp1255": "he",
    "cp1256": "ar|fa|ur",
    "cp1257": "et|lt|lv",
    "cp1258": "vi",
    "cp874": "th",
    "big5hkscs": "zh.(hant|hk|mo|tw)",
}
"""Windows' other code pages. Each is a candidate only for people who read one of its languages,
since a table of numbers with a pound sign is just as valid in most of them."""
_NOT_UTF_8 = re.compile(rb"[\0\x02-\x06]|\x1b\$")
"""Binary data, UTF-16 and ISO 2022 have these, and can still be valid as UTF-8."""
_HOLE = re.compile(rb"\0+")
_MIN_BYTES_PER_HOLE = 16
_VALID_PER_FAULT = 8
"""No other encoding has so many of UTF-8's multibyte characters for each fault."""
_AROUND_FAULTS_IN_A_ROW = re.compile(".{0,40}\ufffd\ufffd.{0,40}")
_SEPARATORS_TO_TABS = bytes.maketrans(b"\x01\x1c\x1d\x1e\x1f", b"\t" * 5)
"""Logs and exports have these between their fields, and chardet would take them for binary."""


class TextError(ValueError):
    """Bytes are not the expected text. The message follows the name of their file."""


class UserText(NamedTuple):
    text: str
    guessed_encoding: str = ""
    """What was assumed, which the user must be told; empty for intact Unicode. It is `UTF_8` if
    stray bytes were replaced."""

    @property
    def notice(self) -> str:
        if self.guessed_encoding != UTF_8:
            return self.guessed_encoding and f"read as {self.guessed_encoding}"
        line = self.text.partition("\ufffd")[0].count("\n") + 1
        return f"read as UTF-8, with \ufffd for invalid bytes, first in line {line}"


def decode_utf8(data: bytes) -> str:
    """Decode a file that must be UTF-8, with or without a byte order mark. Raises `TextError`."""
    try:
        # No such format allows a zero byte, but UTF-16 without a mark would pass as UTF-8.
        return data.replace(b"\0", b"\xff").decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise TextError(f"line {line} is not UTF-8; save the file as UTF-8") from error


def decode_user_text(data: bytes, languages: Iterable[str] = (), encoding: str = "") -> UserText:
    """Decode a user's own text, and give it Unix line ends. Raises `TextError`.

    `languages` are the user's, such as "pl-PL" or "zh_TW". Nothing is guessed with an `encoding`.
    """
    if not encoding and _is_text_with_holes(data):
        data = _HOLE.sub(b"\xff", data)  # Each is replaced and reported, as an invalid byte is.
        guess = UTF_8
    else:
        guess = "" if encoding else _guess_encoding(data, languages)
    try:
        text = data.decode(encoding or guess, "replace" if guess == UTF_8 else "strict")
    except UnicodeDecodeError as error:
        line = data[: error.start].decode(encoding or guess, "replace").count("\n") + 1
        raise TextError(f"line {line} is not valid {encoding or guess}") from error
    is_certain = guess != UTF_8 and guess.lower().startswith("utf")
    text = text.removeprefix(BYTE_ORDER_MARK).replace("\r\n", "\n")
    return UserText(text, "" if is_certain else guess)


def _is_text_with_holes(data: bytes) -> bool:
    """Whether UTF-8 has a few runs of zeros, as a crash leaves them in a log. Binary data and
    UTF-16 have those all over, or are not valid without them."""
    rest, num_holes = _HOLE.subn(b"", data)
    has_few = 0 < num_holes * _MIN_BYTES_PER_HOLE <= len(rest)
    return has_few and bool(_recognize_utf_8(rest)) and not _recognize_utf_8(data)


def _recognize_utf_8(data: bytes) -> str:
    """Return "utf-8" for intact UTF-8, `UTF_8` if it has stray bytes, and otherwise nothing."""
    valid = data.decode(errors="ignore")
    num_invalid = len(data) - len(valid.encode())
    num_controls = _NOT_UTF_8.subn(b"", data)[1]
    num_valid = _count_non_ascii(valid)
    is_overwhelming = num_valid > _VALID_PER_FAULT * (num_invalid + num_controls)
    if num_controls and not is_overwhelming:
        return ""
    if not num_invalid:
        return "utf-8"
    if is_overwhelming:
        return UTF_8
    # East Asian code pages have valid pairs by chance, but among faults in a row.
    replaced = data.decode(errors="replace").strip("\ufffd")
    num_telling = _count_non_ascii(_AROUND_FAULTS_IN_A_ROW.sub("", replaced).replace("\ufffd", ""))
    return UTF_8 if num_telling > num_invalid else ""


def _count_non_ascii(text: str) -> int:
    return len(text) - len(text.encode("ascii", "ignore"))


def _guess_encoding(data: bytes, languages: Iterable[str]) -> str:
    # chardet would prefer any code page that takes all bytes to UTF-8 with a single fault.
    if encoding := _recognize_utf_8(data):
        return encoding
    # Imported here, so that commands start faster.
    import chardet

    candidates = [
        *_ENCODINGS,
        *(_RUSSIAN_AND_KOREAN if re.search(rb"[\x80-\xff]{2}", data) else ()),
    ]
    tags = " ".join(languages).lower()
    for code_page, codes in _LANGUAGES.items():
        if re.search(rf"(^| )({codes})(?![a-z])", tags):
            candidates.append(code_page)
    sample = data.translate(_SEPARATORS_TO_TABS)
    # By default it reads only the start, which may be ASCII in a file that is not.
    detected = chardet.detect(sample, max_bytes=len(data), include_encodings=candidates)
    if detected["encoding"] is None:
        raise TextError("it is not text")
    return detected["encoding"]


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
