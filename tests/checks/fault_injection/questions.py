"""The requests that the clients send."""

from typing import Any

import msgspec

from tests.checks.fault_injection.served_model import BUNDLED, BUNDLED_COPY, BUNDLED_GGUF

SHORT = (
    "What is 17 + 25?",
    "What is the capital of Norway?",
    "Sort 5 2 9 1.",
    "Spell table.",
)
LONG = ("Count from 1 to 20.", "Say the alphabet.", "List the months.", "Tell me a story.")
SHORT_TOKENS = 30
LONG_TOKENS = 120
SEEDED_TOKENS = 240
SHARE = 4
"""Models other than the bundled one are slower, so their token counts are divided by this."""

TIMEOUT_S = 60.0


class Question(msgspec.Struct, frozen=True, kw_only=True):
    """A request. With a `seed` it is sampled, and does not end before `tokens`; else it is greedy.

    Within `timeout` seconds the cluster has to complete it, or return an error.
    """

    text: str
    tokens: int
    model: str = BUNDLED
    seed: int | None = None
    user: str = ""
    timeout: float = TIMEOUT_S

    def body(self) -> dict[str, Any]:
        body = {
            "model": self.model,
            "messages": [{"role": "user", "content": self.text}],
            "max_tokens": self.tokens,
            "timeout": self.timeout,
            "stream": True,
            "stream_options": {"include_usage": True},
            "user": self.user,
        }
        if self.seed is None:
            return body | {"temperature": 0}
        return body | {"temperature": 1, "seed": self.seed, "min_tokens": self.tokens}


class Completion(msgspec.Struct, frozen=True, kw_only=True):
    text: str
    tokens: int
    finish: str


def questions(model: str) -> list[Question]:
    share = 1 if model in (BUNDLED, BUNDLED_GGUF, BUNDLED_COPY) else SHARE
    short = [Question(text=text, tokens=SHORT_TOKENS, model=model) for text in SHORT]
    long = [Question(text=text, tokens=LONG_TOKENS // share, model=model) for text in LONG]
    seeded = [
        Question(text=text, tokens=SEEDED_TOKENS // share, model=model, seed=seed)
        for seed, text in enumerate(LONG)
    ]
    return [*short, *long, *seeded]
