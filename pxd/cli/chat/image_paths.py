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
"""Of a path whose spaces are neither quoted nor escaped."""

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
    """What is before, between and after the `paths`."""
    paths: list[Path]
    missing: list[str]
    """What is written like the path of an image, but is no file."""
    unknown: list[str]
    """Other names of images that are no files here, and URLs."""

    def text(self, earlier: int = 0) -> str:
        """The message without its paths. Within a sentence, a path becomes `[image 2]`, counted
        after `earlier` images."""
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
    """The file that is meant by a path or `file://` URL, with or without a shell's quoting."""
    names = [written, re.sub(r"\\(.)", r"\1", written)]
    with suppress(ValueError):  # An apostrophe need not be a quote.
        names += parts if len(parts := shlex.split(written)) == 1 else []
    for name in names:
        url = _FILE_URL.match(name)
        path = unquote(name[url.end() :]) if url else os.path.expanduser(name)
        # macOS names screenshots with a narrow no-break space, which nobody can type.
        for each in (path, re.sub(r" (?=[AP]M\b)", "\u202f", path)):
            if os.path.exists(each) and not os.path.isdir(each):
                return Path(each)
    return None


def find_images(message: str) -> FoundImages:
    """Look for files with an image's suffix. None is opened."""
    found, done, searched = FoundImages([], [], [], []), 0, 0
    prose = _CODE.sub(lambda code: "\n" * len(code[0]), message)
    for suffix in _SUFFIX.finditer(prose):
        line = max(done, prose.rfind("\n", 0, suffix.start()) + 1)
        starts = [each.start() for each in _START.finditer(prose, line, suffix.start())]
        quote = prose[suffix.end() : suffix.end() + 1]
        quoted_end = suffix.end() + (quote in ("'", '"'))
        for start in starts[-MAX_WORDS:]:
            end = quoted_end if prose[start] == quote else suffix.end()
            if path := find_file(prose[start:end]):
                found.texts.append(message[done:start])
                found.paths.append(path)
                done = end
                break
        else:
            if word := _LAST_WORD.search(prose, max(line, searched), quoted_end):
                (found.missing if _LIKE_A_PATH.match(word[0]) else found.unknown).append(word[0])
        searched = suffix.end()
    found.texts.append(message[done:])
    return found
