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
PICTURES = ("trace.png",)
MAX_TERMS = 12
MAX_RESULTS = 10
EXCERPT_CHARS = 200
"""The approximate length of a search result's text, in characters."""

_INDEX_ENTRY = re.compile(r"^- \[(.+?)\]\(([\w-]+)\.md\)", re.MULTILINE)
_FENCE_OR_HEADING = re.compile(r"^```.*?^```$|^#+ ([^\n]+)", re.MULTILINE | re.DOTALL)
"""Captures a heading's text. It also matches code blocks, to skip the # comments in them."""
_MARKUP = re.compile(
    r"```\w*"  # a code fence
    r"|\[(?=[^\]]*\]\()"  # the "[" of a link
    r"|\]\([^)]*\)"  # the "](target)" of a link
    r"|\| ---"  # the rule below a table's header
    r"|[`*|]"  # inline code, emphasis, and table cells
)
_STOP_WORDS = re.compile(
    "an?|and|another|are|can|do|does|for|how|i|in|is|it|my|of|on|the|to|use|what"
)
_SYNONYMS = {
    **dict.fromkeys(("computer", "computers", "pc"), "machine"),
    "backup": "restore",
    "faq": "troubleshooting",
    "performance": "slow",
    "upgrade": "update",
}
"""The guides' word for what people type."""


class Section(NamedTuple):
    topic: str
    heading: str
    text: str
    """The section's text without markup, in one line."""

    @property
    def anchor(self) -> str:
        return anchor_of(self.heading)


@cache
def titles() -> dict[str, str]:
    """Return the guides' titles by topic, in reading order."""
    return {topic: title for title, topic in _INDEX_ENTRY.findall(read(INDEX))}


def read(topic: str) -> str:
    """Return the Markdown of a guide, or of `INDEX`, without comments."""
    text = (DIRECTORY / f"{topic}.md").read_text(encoding="utf-8")
    return re.sub(r"^<!--.*-->\n", "", text, flags=re.MULTILINE)


def anchor_of(heading: str) -> str:
    """Return the id that GitHub gives a heading, so that links work there and at `/docs`."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def split_sections(topic: str, markdown: str) -> Iterator[Section]:
    """Split a guide at its headings."""
    headings = [match for match in _FENCE_OR_HEADING.finditer(markdown) if match[1]]
    ends = [*(match.start() for match in headings[1:]), len(markdown)]
    for heading, end in zip(headings, ends, strict=False):
        text = " ".join(_MARKUP.sub("", markdown[heading.end() : end]).split())
        yield Section(topic, heading[1].replace("`", ""), text)


def search(query: str) -> list[Section]:
    """Return the best sections for `query`, each cut down to the text around its first match.

    Rare terms count more than frequent ones, and a match in a heading counts three times. Among
    equal scores, a heading with the query as it was typed comes first.
    """
    query_terms = dict.fromkeys(
        _SYNONYMS.get(word, word) for word in re.findall(r"\w+", query.lower())
    )
    terms = [_stem(term) for term in query_terms if not _STOP_WORDS.fullmatch(term)][:MAX_TERMS]
    scores: dict[Section, float] = {}
    for term in terms:
        matches = [
            section for section, text in _build_search_index() if re.search(rf"\b{term}", text)
        ]
        for section in matches:
            weight = 3 if term in section.heading.lower() else 1
            scores[section] = scores.get(section, 0.0) + weight / len(matches) ** 0.5

    def rank(section: Section) -> tuple[float, bool]:
        return -scores[section], query.lower() not in section.heading.lower()

    best = sorted(scores, key=rank)[:MAX_RESULTS]
    return [section._replace(text=_cut_excerpt(section.text, terms)) for section in best]


@cache
def _build_search_index() -> list[tuple[Section, str]]:
    """Return every section that has text, with the lowercase string to search in."""
    sections = (section for topic in titles() for section in split_sections(topic, read(topic)))
    return [
        (section, f"{section.heading} {section.text}".lower())
        for section in sections
        if section.text
    ]


def _stem(term: str) -> str:
    """Drop an English suffix, so that "sharing" and "shared" both become "shar"."""
    return re.sub(r"(?<=\w{4})(ing|ed|es|e|s)$", "", term)


def _cut_excerpt(text: str, terms: list[str]) -> str:
    """Cut `text` down to the whole words around the first occurrence of any term."""
    offsets = [text.lower().find(term) for term in terms]
    first_match = min((offset for offset in offsets if offset >= 0), default=0)
    start = text.rfind(" ", 0, max(0, first_match - EXCERPT_CHARS // 3)) + 1
    end = text.find(" ", start + EXCERPT_CHARS)
    excerpt = f"{text[start:end]} …" if end >= 0 else text[start:]
    return f"… {excerpt}" if start else excerpt
