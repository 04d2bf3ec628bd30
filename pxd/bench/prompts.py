"""Makes prompts of a given number of tokens for a server whose tokenizer is not at hand."""

import random
import secrets
from collections.abc import Iterator

import msgspec

from pxd.bench.timed_request import BenchRequest, user_message

WORDS = (  # noqa: SIM905
    "about add after and answer are before best by can count country dark day do down even every "
    "first found from give go good had have hours in into is it know last life like little long "
    "love low many me month much my name near new night number old on one only people say short "
    "small still that the time today week word work year"
).split()
"""Each is one token in common tokenizers, and in the demo model's."""
TASK = ". Tell me a long story."
"""Ends each prompt, to keep the model writing if the server does not know `ignore_eos`."""
TAIL_TOKENS = 12
"""About this many tokens follow a prompt's words: `TASK`, and the end of the chat template."""


class PromptSizer(msgspec.Struct, frozen=True):
    """A prompt of n words has `overhead` + n * `tokens_per_word` tokens; the overhead is that of
    `TASK` and the chat template."""

    overhead: float = 0.0
    tokens_per_word: float = 1.0

    def count_words_for(self, tokens: int) -> int:
        """Return how many words make a prompt of `tokens`; at least one."""
        return max(1, round((tokens - self.overhead) / self.tokens_per_word))


def random_words(count: int, rng: random.Random) -> list[str]:
    """Return `count` words from repeated shuffles of `WORDS`.

    All words are about equally frequent, so equal counts have about equal tokens in any tokenizer.
    """
    words: list[str] = []
    while len(words) < count:
        words += rng.sample(WORDS, len(WORDS))
    return words[:count]


def prompt_text(words: list[str]) -> str:
    # Without a space before it, a word may be several tokens. So the first is always the same.
    return f"A {' '.join(words)}{TASK}"


def random_requests(
    sizer: PromptSizer,
    prompt_tokens: int,
    output_tokens: int,
    *,
    prefix_tokens: int = 0,
    seed: int | str | None = None,
) -> Iterator[BenchRequest]:
    """Yield requests endlessly, with random prompts of `prompt_tokens` including the template.

    They begin with about `prefix_tokens` equal tokens, which the server may cache. Without a `seed`
    each call gives other prompts, so that no server has seen them.
    """
    rng = random.Random(seed)
    num_words = sizer.count_words_for(prompt_tokens)
    # The sizer subtracts the whole overhead, but its tail is not part of a prefix.
    num_shared_words = (
        min(num_words, sizer.count_words_for(prefix_tokens + TAIL_TOKENS)) if prefix_tokens else 0
    )
    prefix = random_words(num_shared_words, rng)
    salt = secrets.token_hex(16) if prefix_tokens else ""
    while True:
        text = prompt_text(prefix + random_words(num_words - num_shared_words, rng))
        yield BenchRequest(messages=user_message(text), max_tokens=output_tokens, cache_salt=salt)
