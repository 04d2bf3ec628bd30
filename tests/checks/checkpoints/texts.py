"""Made-up texts and requests. They know nothing of pxd, or of what the cache does."""

import itertools
import math
import random
from collections.abc import Iterator
from typing import Literal, NamedTuple


class Passage(NamedTuple):
    """One token, repeated. Each new passage has a token of its own."""

    token: int
    length: int


Text = list[Passage]
END = [Passage(1, 1)]
"""Ends a message."""
OPEN = [Passage(2, 3)]
"""Begins an answer."""
THINK = [Passage(3, 2)]
"""Follows `OPEN` in a prompt, and is dropped with the reasoning."""
REMINDER = [Passage(4, 25)]


class Ask(NamedTuple):
    key: str
    label: str
    """The kind of turn."""
    prompt: Text
    answer: Text
    is_user_turn: bool = True
    cancel_at: float = math.inf
    """The position at which the client leaves."""
    priority: int = 0


Event = list[Ask] | Literal["crash", "unload"]
Client = Iterator[Ask | Event | float]
"""Yields requests, lists of requests that arrive together, and seconds to pause."""


def length(text: Text) -> int:
    return sum(passage.length for passage in text)


def join(texts: list[Text]) -> Text:
    return list(itertools.chain.from_iterable(texts))


class Dice(random.Random):
    def __init__(self, seed: str | int) -> None:
        super().__init__(seed)
        self._tokens = itertools.count(10)

    def text(self, median: int, spread: float = 0.7, max_tokens: int = 8000) -> Text:
        """Return a new passage, whose length is log-normal."""
        num_tokens = round(median * self.lognormvariate(0, spread))
        return [Passage(next(self._tokens), max(5, min(max_tokens, num_tokens)))]

    def happens(self, chance: float) -> bool:
        return self.random() < chance
