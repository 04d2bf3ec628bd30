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

MAX_WORDS = 32
"""The maximum number of words in a path whose spaces are neither quoted nor escaped."""

_CODE = re.compile(r"(`+)[^`].*?\1", re.DOTALL)
_SUFFIX = re.compile(r"(?ai)(?<=\S)\.(png|jpe?g|webp|gif|hei[cf]|avif|bmp|tiff?)(?!\.?[\w/-])")
# A file may be dropped right behind a sentence, and some scripts have no spaces.
_START = re.compile(r"""(?a)(?<!\S)\S|(?<=[?!,(:])(?!//)\S|(?<=[^\0-\x7f])[/~'"]""")
_LAST_WORD = re.compile(r"""(?a)(?<!\S)('[^']*'|"[^"]*"|(\\.|[^\s\\])+)$""")
_LIKE_A_PATH = re.compile(r"""['"]?((~|\.\.?)?/|file://)""")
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

    def text(self, earlier: int = 0) -> str:
        """Return the message without its paths.

        A path within a sentence becomes a reference such as `[image 2]`. `earlier` is the number of
        images that are already attached.
        """
        text = self.texts[0]
        for number, after in enumerate(self.texts[1:], earlier + 1):
            before = text.rstrip(" ")
            if not before or before.endswith(_ENDS_SENTENCE):
                text += after.lstrip(" ")
            else:
                text += f"[image {number}]" if earlier + len(self.paths) > 1 else "[image]"
                text += after
        return text.strip()


def find_file(written: str) -> Path | None:
    """Return the file at a path or `file://` URL, which may be shell-quoted; None if missing."""
    names = [written, re.sub(r"\\(.)", r"\1", written)]
    with suppress(ValueError):  # An apostrophe need not be a quote.
        shell_words = shlex.split(written)
        if len(shell_words) == 1:
            names += shell_words
    for name in names:
        url = _FILE_URL.match(name)
        path = unquote(name[url.end() :]) if url else os.path.expanduser(name)
        # macOS names screenshots with a narrow no-break space, which nobody can type.
        for candidate in (path, re.sub(r" (?=[AP]M\b)", "\u202f", path)):
            if os.path.exists(candidate) and not os.path.isdir(candidate):
                return Path(candidate)
    return None


def find_images(message: str) -> FoundImages:
    """Find the image files that a message names, without opening them.

    A path may contain spaces. So for each image suffix, this tries the possible starts on the same
    line, longest path first, until one names an existing file.
    """
    images = FoundImages([], [], [], [])
    last_path_end = 0
    last_suffix_end = 0
    prose = _CODE.sub(lambda code: "\n" * len(code[0]), message)
    for suffix in _SUFFIX.finditer(prose):
        min_start = max(last_path_end, prose.rfind("\n", 0, suffix.start()) + 1)
        starts = [match.start() for match in _START.finditer(prose, min_start, suffix.start())]
        quote = prose[suffix.end() : suffix.end() + 1]
        quoted_end = suffix.end() + 1 if quote in ("'", '"') else suffix.end()
        for start in starts[-MAX_WORDS:]:
            end = quoted_end if prose[start] == quote else suffix.end()
            if path := find_file(prose[start:end]):
                images.texts.append(message[last_path_end:start])
                images.paths.append(path)
                last_path_end = end
                break
        else:
            if word := _LAST_WORD.search(prose, max(min_start, last_suffix_end), quoted_end):
                if _LIKE_A_PATH.match(word[0]):
                    images.missing.append(word[0])
                else:
                    images.unknown.append(word[0])
        last_suffix_end = suffix.end()
    images.texts.append(message[last_path_end:])
    return images
