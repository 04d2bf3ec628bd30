"""Builds short test prompts with a model's own tokenizer and chat template.

A *probe* is a prompt whose next token is obvious. pxd's self-test uses them to notice a model that
loads but computes nonsense.
"""

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from pxd.chat.conversation import Message
from pxd.models.errors import ModelError

SENTENCES = (
    "Monday, Tuesday, Wednesday, Thursday",
    "The capital of France is Paris",
    "one, two, three, four",
    "Once upon a time",
    "The United States of America",
    "The opposite of hot is cold",
    "a, b, c, d",
    "import numpy as np",
)
"""Every language model knows how these end. They are short, because some nodes take a second for a
few positions."""

QUESTIONS = (
    ("What is the capital of France?", "Paris"),
    ("What is the opposite of hot?", "cold"),
    ("What day comes after Monday?", "Tuesday"),
    ("What is 2 + 2?", "4"),
)
"""Questions and their answers, for models that only know chats, like the bundled one."""


class ProbePrompt(msgspec.Struct, frozen=True, array_like=True):
    """Tokens, and the one that should follow them."""

    before: tuple[int, ...]
    token: int


class ProbePrompts(msgspec.Struct, frozen=True, array_like=True):
    sentences: tuple[ProbePrompt, ...]
    answers: tuple[ProbePrompt, ...]


def build_probe_prompts(
    tokenizer: Any, encode_chat: Callable[[Sequence[Message]], list[int]]
) -> ProbePrompts:
    """Tokenize `SENTENCES` and `QUESTIONS`.

    Raises:
        ModelError: A question does not survive the chat template and tokenizer.
    """
    sentences = [list(tokenizer.encode(sentence)) for sentence in SENTENCES]
    eos_id = tokenizer.eos_token_id
    # Some tokenizers append an end-of-text token.
    sentences = [ids[:-1] if ids and ids[-1] == eos_id else ids for ids in sentences]
    answers = []
    for question, answer in QUESTIONS:
        prompt = encode_chat([Message("user", question)])
        _check_round_trip(tokenizer, question, prompt)
        ids = list(tokenizer.encode(answer, add_special_tokens=False))
        answers.append([*prompt, *ids[:1]])
    return ProbePrompts(_split_off_last_tokens(sentences), _split_off_last_tokens(answers))


def _check_round_trip(tokenizer: Any, question: str, prompt: list[int]) -> None:
    decoded = tokenizer.decode(prompt)
    if _normalize(question) not in _normalize(decoded):
        raise ModelError(
            f"its tokenizer changes texts: {question!r} becomes {decoded[-200:]!r}; "
            "fetch tokenizer.json and tokenizer_config.json again"
        )


def _normalize(text: str) -> str:
    """Ignore case and spaces, which some tokenizers drop."""
    return "".join(text.split()).casefold()


def _split_off_last_tokens(texts: Sequence[Sequence[int]]) -> tuple[ProbePrompt, ...]:
    return tuple(ProbePrompt(tuple(ids[:-1]), ids[-1]) for ids in texts if len(ids) > 1)
