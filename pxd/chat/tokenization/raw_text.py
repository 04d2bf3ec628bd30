"""Converts between text and tokens as a client asks, without the rules that apply to prompts."""

from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Any

from pxd.chat.plain_text import Encode
from pxd.chat.tokenization.token_pieces import decode_batch


class RawTextTokenizer:
    """Wraps a tokenizer. `run_limited` encodes a text, and refuses one that is too long."""

    def __init__(self, tokenizer: Any, run_limited: Callable[[Encode, str], list[int]]) -> None:
        self._tokenizer = tokenizer
        self._run_limited = run_limited

    def tokenize(
        self, parts: Sequence[str | int], *, add_special: bool, parse_special: bool
    ) -> list[int]:
        """Tokenize the texts among `parts`, and keep the ids. Raises `ModelError`.

        Args:
            add_special: Whether to put tokens such as BOS and SEP around the first part, if it is
                a text.
            parse_special: Whether the spelling of a special token becomes that token.
        """
        encode = partial(self._encode, parse_special=parse_special)
        ids = []
        for index, part in enumerate(parts):
            if isinstance(part, int):
                ids.append(part)
                continue
            tokens = self._run_limited(encode, part)
            before, after = self._special_ends if add_special and index == 0 else ([], [])
            ids += before + tokens + after
        return ids

    def _encode(self, text: str, *, parse_special: bool = True) -> list[int]:
        return list(
            self._tokenizer.encode(
                text, add_special_tokens=False, split_special_tokens=not parse_special
            )
        )

    @cached_property
    def _special_ends(self) -> tuple[list[int], list[int]]:
        """The tokens that the tokenizer puts before a text, and those after it."""
        plain = self._encode("a")
        wrapped = list(self._tokenizer.encode("a", add_special_tokens=True))
        start = wrapped.index(plain[0]) if plain else len(wrapped)
        return wrapped[:start], wrapped[start + len(plain) :]

    def remove_bos(self, text: str) -> str:
        """Remove from a rendered chat the BOS that tokenizing it as a prompt adds again."""
        before, _ = self._special_ends
        return text.removeprefix(self.detokenize(before))

    def detokenize(self, tokens: list[int]) -> str:
        [text] = decode_batch(self._tokenizer, [tokens])
        return text

    def name_tokens(self, tokens: list[int]) -> list[str]:
        """Return the tokens as the vocabulary spells them, such as "Ġthe"."""
        names = self._tokenizer.convert_ids_to_tokens(tokens)
        return [
            name.decode(errors="replace") if isinstance(name, bytes) else name for name in names
        ]
