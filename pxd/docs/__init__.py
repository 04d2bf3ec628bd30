"""Reads and searches the user guides in this directory, for `pxd help` and `/docs`.

The list in README.md gives their order. A guide links only to other guides and to the web, because
nothing else ships with pxd.
"""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

DIRECTORY = Path(__file__).parent
INDEX = "README"
MAX_TERMS = 12
MAX_RESULTS = 10
EXCERPT = 200
"""Characters."""

_LISTED = re.compile(r"^- \[(.+?)\]\(([\w-]+)\.md\)", re.MULTILINE)
_FENCE_OR_HEADING = re.compile(r"^```.*?^```$|^#+ ([^\n]+)", re.MULTILINE | re.DOTALL)
_MARKUP = re.compile(r"```\w*|\[(?=[^\]]*\]\()|\]\([^)]*\)|\| ---|[`*|]")
_COMMON = re.compile("an?|and|are|can|do|does|for|how|i|in|is|it|my|of|on|the|to|use|what")


class Section(NamedTuple):
    topic: str
    heading: str
    text: str
    """Without markup, in one line."""

    @property
    def anchor(self) -> str:
        return anchor_of(self.heading)


@cache
def titles() -> dict[str, str]:
    """The guides' titles by topic, in reading order."""
    return {topic: title for title, topic in _LISTED.findall(read(INDEX))}


def read(topic: str) -> str:
    """The Markdown of `INDEX` or of one of `titles`, without comments."""
    text = (DIRECTORY / f"{topic}.md").read_text(encoding="utf-8")
    return re.sub(r"^<!--.*-->\n", "", text, flags=re.MULTILINE)


def anchor_of(heading: str) -> str:
    """The same id that GitHub gives a heading, so that links work there and at `/docs`."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def sections_of(topic: str, markdown: str) -> Iterator[Section]:
    headings = [each for each in _FENCE_OR_HEADING.finditer(markdown) if each[1]]
    ends = [*(each.start() for each in headings[1:]), len(markdown)]
    for heading, end in zip(headings, ends, strict=False):
        text = " ".join(_MARKUP.sub("", markdown[heading.end() : end]).split())
        yield Section(topic, heading[1].replace("`", ""), text)


def search(query: str) -> list[Section]:
    """The best sections for `query`, each cut down to the text around its first match.

    Rare terms count more than frequent ones, and a match in a heading counts three times.
    """
    asked = dict.fromkeys(re.findall(r"\w+", query.lower()))
    terms = [_stem(term) for term in asked if not _COMMON.fullmatch(term)][:MAX_TERMS]
    scores: dict[Section, float] = {}
    for term in terms:
        matches = [each for each, text in _searchable() if re.search(rf"\b{term}", text)]
        for each in matches:
            weight = 3 if term in each.heading.lower() else 1
            scores[each] = scores.get(each, 0.0) + weight / len(matches) ** 0.5
    best = sorted(scores, key=lambda each: -scores[each])[:MAX_RESULTS]
    return [each._replace(text=_excerpt(each.text, terms)) for each in best]


@cache
def _searchable() -> list[tuple[Section, str]]:
    sections = (each for topic in titles() for each in sections_of(topic, read(topic)))
    return [(each, f"{each.heading} {each.text}".lower()) for each in sections if each.text]


def _stem(term: str) -> str:
    return re.sub(r"(?<=\w{4})(ing|ed|es|e|s)$", "", term)


def _excerpt(text: str, terms: list[str]) -> str:
    first = min((at for term in terms if (at := text.lower().find(term)) >= 0), default=0)
    start = text.rfind(" ", 0, max(0, first - EXCERPT // 3)) + 1
    end = text.find(" ", start + EXCERPT)
    return ("… " if start else "") + (f"{text[start:end]} …" if end >= 0 else text[start:])
