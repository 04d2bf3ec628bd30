"""Encodes prompts for fill-in-the-middle (FIM), as the models' makers do.

The texts before and after the gap are tokenized separately, and never yield control tokens.

A template such as `<|fim_prefix|>…<|fim_suffix|>…<|fim_middle|>` has placeholders for those two
texts. It is split once into *parts*: an int is a token id, and a string is a placeholder or literal
text.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby, pairwise
from typing import Any

from pxd.models.errors import ModelError
from pxd.models.infill_templates import PLACEHOLDER, PREFIX, SPACED_PREFIX, SUFFIX

_SPACE = "\N{LOWER ONE EIGHTH BLOCK}"  # how SentencePiece writes a space
_END_TOKENS = (
    *("<|fim_pad|>", "<fim_pad>", "<fim-pad>", "<|repo_name|>", "<|fim_repo|>", "<repo_name>"),
    *("<reponame>", "<|file_sep|>", "<file_sep>", "<|file_separator|>", "<|endoftext|>"),
    *("<|end_of_text|>", "<|im_end|>", "<end_of_turn>", "<eos>", f"{_SPACE}<EOT>", "<EOT>"),
    *("<|EOT|>", f"<\uff5cend{_SPACE}of{_SPACE}sentence\uff5c>", "[MIDDLE]"),
)
"""Tokens that end the middle, even if they end no chat: ends of texts, files and repositories."""
_GUARDS = ("\N{WHITE SMILING FACE}", "\n")
"""A text that follows one of these gets no leading space. Code Llama and Mistral use the first."""

Encode = Callable[[str], list[int]]


class InfillEncoder:
    """Fills a template of `pxd.models.infill_templates`, with a transformers `tokenizer`.

    `piece` gives a token's bytes. `ends` are the ids that end the middle.
    """

    def __init__(self, tokenizer: Any, template: str, piece: Callable[[int], bytes]) -> None:
        added = tokenizer.added_tokens_decoder
        vocabulary = tokenizer.get_vocab()
        ids = {entry.content: token for token, entry in added.items() if entry.content.strip()}
        self._parts = list(_split_template(template, ids))
        template_ids = [part for part in self._parts if isinstance(part, int)]
        end_ids = [vocabulary[text] for text in _END_TOKENS if text in vocabulary]
        self.ends = tuple(dict.fromkeys((*template_ids, *end_ids)))

        control = {token for token, entry in added.items() if entry.special} | {*self.ends}
        # The ids that a client's text must never turn into.
        self._control = control & (added.keys() - {tokenizer.unk_token_id})
        texts = [added[token].content.lstrip(_SPACE) for token in self._control]
        # The tokenizer of Code Llama makes a FIM prompt of its own around <FILL_ME>.
        self._control_texts = re.compile(f"(?={_any_of([*texts, '<FILL_ME>'])})")

        # A sample shows what the tokenizer adds to a text on its own.
        with_special = tokenizer.encode("a")
        plain = tokenizer.encode("a", add_special_tokens=False)
        self._adds_space = b"".join(map(piece, plain)).startswith(b" ")
        """Whether the tokenizer puts a space before a text."""
        self._bos_ids: list[int] = with_special[: with_special.index(plain[0])] if plain else []

    def encode(self, prefix: str, suffix: str, encode: Encode) -> Iterator[list[int]]:
        """Yield the prompt's token ids in runs. `encode` tokenizes a text without BOS. Raises
        `ModelError`, and what `encode` raises."""
        spaced = f" {prefix}" if prefix and self._adds_space else prefix
        texts = {PREFIX: prefix, SPACED_PREFIX: spaced, SUFFIX: suffix}
        if self._parts[:1] != self._bos_ids:  # unless the template itself begins with BOS
            yield self._bos_ids
        for is_token, parts in groupby(self._parts, key=lambda part: isinstance(part, int)):
            if is_token:
                yield list(map(int, parts))
                continue
            text = "".join(texts.get(part, part) for part in map(str, parts))
            # Cut inside the text of each control token, so that it is tokenized as plain text.
            cuts = (match.start() + 1 for match in self._control_texts.finditer(text))
            for start, end in pairwise((0, *cuts, len(text))):
                yield self._encode_plain(text[start:end], encode)

    def _encode_plain(self, text: str, encode: Encode) -> list[int]:
        """Encode `text` without an added leading space, and check that it has no control token."""
        # Put a guard first to take the added space, and then drop the guard's tokens. If it merges
        # with the text, try the next guard.
        guards = _GUARDS if self._adds_space else ("",)
        for guard in guards:
            guard_ids = encode(guard)
            tokens = encode(guard + text)
            if tokens[: len(guard_ids)] == guard_ids and self._control.isdisjoint(tokens):
                return tokens[len(guard_ids) :]
        raise ModelError("the model's tokenizer cannot encode this as plain text")


def _split_template(template: str, ids: dict[str, int]) -> Iterator[int | str]:
    """Split a template into token ids, placeholders and other text."""
    # Ollama's templates write the token `▁<PRE>` with a space, or at their beginning without.
    spaced = {text[1:]: token for text, token in ids.items() if text.startswith(f"{_SPACE}<")}
    ids = spaced | {f" {text}": token for text, token in spaced.items()} | ids
    tokens = re.compile(f"({_any_of(text for text in ids if text in template)})")
    for piece in PLACEHOLDER.split(template):
        parts = [piece] if PLACEHOLDER.fullmatch(piece) else tokens.split(piece)
        yield from (ids.get(part, part) for part in parts if part)


def _any_of(texts: Iterable[str]) -> str:
    """Return a pattern for the longest of `texts`. Without any, it matches nothing."""
    longest_first = sorted(filter(None, texts), key=len, reverse=True)
    return "|".join(map(re.escape, longest_first)) or "(?!)"
