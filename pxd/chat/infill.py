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
_DUMMY_PREFIXES = ("\N{WHITE SMILING FACE}", "\n")
"""A text that follows one of these gets no leading space. Code Llama and Mistral use the first."""

Encode = Callable[[str], list[int]]


class InfillEncoder:
    """Fills a template of `pxd.models.infill_templates`, with a transformers `tokenizer`.

    `token_bytes` gives a token's bytes. `stop_token_ids` are the ids that end the middle.
    """

    def __init__(self, tokenizer: Any, template: str, token_bytes: Callable[[int], bytes]) -> None:
        added = tokenizer.added_tokens_decoder
        vocabulary = tokenizer.get_vocab()
        ids = {entry.content: token for token, entry in added.items() if entry.content.strip()}
        self._parts = list(_split_template(template, ids))
        # The middle also ends if the model writes one of the template's own tokens.
        template_ids = [part for part in self._parts if isinstance(part, int)]
        end_ids = [vocabulary[text] for text in _END_TOKENS if text in vocabulary]
        self.stop_token_ids = tuple(dict.fromkeys((*template_ids, *end_ids)))

        special = {token for token, entry in added.items() if entry.special}
        control = special | set(self.stop_token_ids)
        # The ids that a client's text must never turn into.
        self._forbidden_ids = control & (added.keys() - {tokenizer.unk_token_id})
        texts = [added[token].content.lstrip(_SPACE) for token in self._forbidden_ids]
        # The tokenizer of Code Llama makes a FIM prompt of its own around <FILL_ME>.
        self._control_token_pattern = re.compile(f"(?={_any_of([*texts, '<FILL_ME>'])})")

        # A sample shows what the tokenizer adds to a text on its own.
        with_special = tokenizer.encode("a")
        plain = tokenizer.encode("a", add_special_tokens=False)
        self._adds_prefix_space = b"".join(map(token_bytes, plain)).startswith(b" ")
        """Whether the tokenizer puts a space before a text."""
        # The special tokens that come before the sample's own: BOS, or none.
        self._bos_ids: list[int] = with_special[: with_special.index(plain[0])] if plain else []

    def encode(self, prefix: str, suffix: str, encode: Encode) -> Iterator[list[int]]:
        """Yield the prompt's token ids in runs. `encode` tokenizes a text without BOS. Raises
        `ModelError`, and what `encode` raises."""
        spaced = f" {prefix}" if prefix and self._adds_prefix_space else prefix
        texts = {PREFIX: prefix, SPACED_PREFIX: spaced, SUFFIX: suffix}
        if self._parts[:1] != self._bos_ids:  # unless the template itself begins with BOS
            yield self._bos_ids
        for is_token, parts in groupby(self._parts, key=lambda part: isinstance(part, int)):
            if is_token:
                yield list(map(int, parts))
                continue
            text = "".join(texts.get(part, part) for part in map(str, parts))
            for fragment in self._break_up_control_tokens(text):
                yield self._encode_plain(fragment, encode)

    def _break_up_control_tokens(self, text: str) -> Iterator[str]:
        """Cut a client's text so that no control token survives: "a<eos>b" -> "a<", "eos>b"."""
        cuts = (match.start() + 1 for match in self._control_token_pattern.finditer(text))
        for start, end in pairwise((0, *cuts, len(text))):
            yield text[start:end]

    def _encode_plain(self, text: str, encode: Encode) -> list[int]:
        """Encode `text` without an added leading space, and check that it has no control token."""
        # SentencePiece adds a space before every text. Let a dummy prefix absorb it, and drop the
        # dummy's tokens. If the dummy merges with the text, try the next one.
        dummies = _DUMMY_PREFIXES if self._adds_prefix_space else ("",)
        for dummy in dummies:
            dummy_ids = encode(dummy)
            tokens = encode(dummy + text)
            if tokens[: len(dummy_ids)] == dummy_ids and self._forbidden_ids.isdisjoint(tokens):
                return tokens[len(dummy_ids) :]
        raise ModelError("the model's tokenizer cannot encode this as plain text")


def _split_template(template: str, added_token_ids: dict[str, int]) -> Iterator[int | str]:
    """Split a template into token ids, placeholders and other text."""
    ids_by_text = {}
    for text, token_id in added_token_ids.items():
        if text.startswith(f"{_SPACE}<"):
            # Ollama's templates spell the token "▁<PRE>" as "<PRE>" or " <PRE>".
            tag = text.removeprefix(_SPACE)
            ids_by_text[tag] = token_id
            ids_by_text[f" {tag}"] = token_id
    ids_by_text.update(added_token_ids)

    used_tokens = [text for text in ids_by_text if text in template]
    token_pattern = re.compile(f"({_any_of(used_tokens)})")
    for segment in PLACEHOLDER.split(template):
        parts = [segment] if PLACEHOLDER.fullmatch(segment) else token_pattern.split(segment)
        for part in parts:
            if part:
                yield ids_by_text.get(part, part)


def _any_of(texts: Iterable[str]) -> str:
    """Return a pattern for the longest of `texts`. Without any, it matches nothing."""
    longest_first = sorted(filter(None, texts), key=len, reverse=True)
    return "|".join(map(re.escape, longest_first)) or "(?!)"
