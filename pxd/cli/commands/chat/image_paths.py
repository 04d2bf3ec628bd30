"""Finds the paths of images in a message, as people type them and as terminals paste dropped files.

A name that begins like a path must exist. A bare one, such as `logo.png`, may be mere text. What is
in backticks is always text.
"""

import os
import re
import shlex
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from pxd.machine.path_access import explain_unreadable

MAX_WORDS = 32
"""The maximum number of words in a path whose spaces are neither quoted nor escaped."""

_CODE_SPAN = re.compile(r"(`+)[^`].*?\1", re.DOTALL)
_IMAGE_SUFFIX = re.compile(
    r"(?ai)(?<=\S)\.(png|jpe?g|webp|gif|hei[cf]|avif|bmp|tiff?)(?!\.?[\w/-])"
)
"""An image file extension at the end of a name: it matches in cat.png, but not in cat.png.bak."""
_PATH_START = re.compile(
    r"(?a)(?<!\S)\S"  # at the start of a word
    r"|(?<=[?!,(:])(?!//)\S"  # right after punctuation, except in a URL: What is this?/tmp/a.png
    r"""|(?<=[^\0-\x7f])[/~'"]"""  # right after text in a script without spaces, such as Chinese
)
"""The characters at which a path may begin."""
_LAST_WORD = re.compile(r"""(?a)(?<!\S)('[^']*'|"[^"]*"|(\\.|[^\s\\])+)$""")
"""A final shell word: quoted, or with backslash escapes."""
_PATH_PREFIX = re.compile(r"""['"]?((~|\.\.?)?/|file://)""")
_FILE_URL = re.compile(r"file://(localhost)?(?=/)")
_ENDS_SENTENCE = tuple("\n.?!:。？！：")  # noqa: RUF001


class FoundImages(NamedTuple):
    texts: list[str]
    """The pieces of text before, between and after the `paths`."""
    paths: list[Path]
    missing: list[str]
    """Names that look like the path of an image, but do not exist."""
    unknown: list[str]
    """URLs, and bare image names that match no local file."""

    def text(self, num_attached: int = 0) -> str:
        """Return the message without its paths.

        A path within a sentence becomes a reference such as `[image 2]`. `num_attached` is the
        number of images that are already attached.
        """
        text = self.texts[0]
        for number, after in enumerate(self.texts[1:], num_attached + 1):
            before = text.rstrip(" ")
            if not before or before.endswith(_ENDS_SENTENCE):
                text += after.lstrip(" ")
            else:
                text += f"[image {number}]" if num_attached + len(self.paths) > 1 else "[image]"
                text += after
        return text.strip()


def find_file(typed_path: str) -> Path | None:
    """Return the file at a path or `file://` URL, which may be shell-quoted; None if missing."""
    names = [typed_path, re.sub(r"\\(.)", r"\1", typed_path)]
    with suppress(ValueError):  # An apostrophe need not be a quote.
        shell_words = shlex.split(typed_path)
        if len(shell_words) == 1:
            names += shell_words
    for name in names:
        url = _FILE_URL.match(name)
        path = unquote(name[url.end() :]) if url else os.path.expanduser(name)
        # macOS names screenshots with a narrow no-break space, which nobody can type.
        for candidate in (path, re.sub(r" (?=[AP]M\b)", "\u202f", path)):
            # Opening an unreadable one tells the user why. Prose must not count as a path.
            is_unreadable = _PATH_PREFIX.match(candidate) and explain_unreadable(candidate)
            if is_unreadable or (os.path.exists(candidate) and not os.path.isdir(candidate)):
                return Path(candidate)
    return None


def find_images(message: str) -> FoundImages:
    """Find the image files that a message names, without opening them."""
    images = FoundImages(texts=[], paths=[], missing=[], unknown=[])
    last_path_end = 0
    last_suffix_end = 0
    # Blank out code spans, keeping all offsets the same.
    prose = _CODE_SPAN.sub(lambda code: "\n" * len(code[0]), message)
    for suffix in _IMAGE_SUFFIX.finditer(prose):
        line_start = prose.rfind("\n", 0, suffix.start()) + 1
        min_start = max(last_path_end, line_start)
        match = _match_existing_file(prose, min_start, suffix)
        if match is not None:
            images.texts.append(message[last_path_end : match.start])
            images.paths.append(match.path)
            last_path_end = match.end
        else:
            word_end = _skip_closing_quote(prose, suffix.end())
            word = _LAST_WORD.search(prose, max(min_start, last_suffix_end), word_end)
            if word and _PATH_PREFIX.match(word[0]):
                images.missing.append(word[0])
            elif word:
                images.unknown.append(word[0])
        last_suffix_end = suffix.end()
    images.texts.append(message[last_path_end:])
    return images


class _FileMatch(NamedTuple):
    path: Path
    start: int
    end: int


def _match_existing_file(text: str, min_start: int, suffix: re.Match[str]) -> _FileMatch | None:
    """Find the longest text that ends with `suffix` and names an existing file.

    Paths may contain spaces, so "see my cat.png" is tried first, then "my cat.png", then "cat.png".
    """
    starts = [match.start() for match in _PATH_START.finditer(text, min_start, suffix.start())]
    quoted_end = _skip_closing_quote(text, suffix.end())
    closing_quote = text[suffix.end() : quoted_end]
    for start in starts[-MAX_WORDS:]:
        end = quoted_end if text[start] == closing_quote else suffix.end()
        path = find_file(text[start:end])
        if path is not None:
            return _FileMatch(path, start, end)
    return None


def _skip_closing_quote(text: str, offset: int) -> int:
    return offset + 1 if text.startswith(("'", '"'), offset) else offset
