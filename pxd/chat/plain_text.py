"""Tokenizes text that spells a control token as ordinary text.

The text is *cut* after the token's first character, and the fragments are tokenized separately:
"a<eos>b" becomes "a<" and "eos>b". Unlike a tokenizer's own switch for special tokens, that works
with every tokenizer, and for tokens that are not flagged as special.
"""

import re
from collections.abc import Callable, Iterable
from itertools import groupby

from pxd.models.errors import ModelError

SPACE = "\N{LOWER ONE EIGHTH BLOCK}"  # how SentencePiece writes a space
CUT = "7_0418_2653_0981"
"""Marks a cut. JSON escaping and changes of case leave it alone, so it survives a chat template.
Its first character occurs only once, so it cannot overlap itself."""
_DUMMY_PREFIXES = ("\N{WHITE SMILING FACE}", "\n")
"""A text that follows one of these gets no leading space. Code Llama and Mistral use the first."""

Encode = Callable[[str], list[int]]


class TokenCutter:
    """Marks the cuts that keep a text from turning into any of `tokens`."""

    def __init__(self, tokens: Iterable[str]) -> None:
        spellings = sorted(token.lstrip(SPACE).strip() for token in tokens)
        # There may be thousands. Grouped by their beginnings, few are tried at each character.
        branches = [
            f"{re.escape(beginning[0])}(?={any_of(text[1:] for text in group)})"
            for beginning, group in groupby(filter(None, spellings), key=lambda text: text[:2])
        ]
        self._first_character = re.compile("|".join(branches) or "(?!)")

    def has_token(self, text: str) -> bool:
        return self._first_character.search(text) is not None

    def cut(self, text: str) -> str:
        """Insert `CUT`s. Splitting the result at them gives fragments that add up to `text`."""
        text = text.replace(CUT, CUT[0] + CUT + CUT[1:])
        return self._first_character.sub(rf"\g<0>{CUT}", text)

    def cut_after(self, text: str, endings: tuple[str, ...]) -> str:
        """Insert a `CUT` before each token that follows one of `endings`; the token stays whole."""
        return self._first_character.sub(
            lambda match: CUT + match[0] if text.endswith(endings, 0, match.start()) else match[0],
            text,
        )


def encode_fragment(text: str, encode: Encode, *, adds_prefix_space: bool) -> list[int]:
    """Encode `text` without the space that SentencePiece puts before it. Raises `ModelError`."""
    if not adds_prefix_space:
        return encode(text)
    # Let a dummy prefix absorb the space, and drop the dummy's tokens. If the dummy merges with
    # the text, try the next one.
    for dummy in _DUMMY_PREFIXES:
        dummy_ids = encode(dummy)
        tokens = encode(dummy + text)
        if tokens[: len(dummy_ids)] == dummy_ids:
            return tokens[len(dummy_ids) :]
    raise ModelError("the model's tokenizer cannot encode this as plain text")


def any_of(texts: Iterable[str]) -> str:
    """Return a pattern for the longest of `texts`. Without any, it matches nothing."""
    longest_first = sorted(filter(None, texts), key=len, reverse=True)
    return "|".join(map(re.escape, longest_first)) or "(?!)"
