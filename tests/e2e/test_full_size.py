"""A real daemon serves the shapes of real models on the simulated card."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import pytest

from tests.simulated_card.card import SimulatedCard, skip_without_card
from tests.simulated_card.shapes import random_text, write_shape

from .daemons import DEADLINE_S, Daemon, serving_on

pytestmark = pytest.mark.slow

ANSWER_TOKENS = 24
MAX_RECOMPUTED_TOKENS = 128
MAX_MESSAGE_TOKENS = 30_000
LAST_MESSAGES = (2000, 700, 30, 300)
"""The tokens of the short messages near the end of the context, where memory is scarcest."""


@contextmanager
def serving(root: Path, card: SimulatedCard, model: Path) -> Iterator[Daemon]:
    daemon = Daemon(
        root,
        "anna",
        "--executor",
        "llama.cpp",
        "--model",
        str(model),
        environment=card.environment(),
    )
    try:
        daemon.wait_status(serving_on(1), "the model is served")
        yield daemon
    finally:
        daemon.end()
        print(daemon.log[-4000:])


def listed_context(daemon: Daemon, model: str) -> int:
    response = httpx.get(f"{daemon.url}/v1/models/{model}", timeout=DEADLINE_S)
    return response.raise_for_status().json()["context_length"]


class Conversation:
    """A chat that checks, at each turn, what the card had to do."""

    def __init__(self, daemon: Daemon, card: SimulatedCard) -> None:
        self._daemon = daemon
        self._card = card
        self._messages: list[dict[str, str]] = []
        self._prompt_tokens = 0
        self.total_tokens = 0

    def turn(self, message_tokens: int, max_tokens: int | None = ANSWER_TOKENS) -> None:
        text = random_text(message_tokens, seed=len(self._messages))
        self._messages.append({"role": "user", "content": text})
        response = self._daemon.chat("", messages=self._messages, max_tokens=max_tokens)
        assert response.status_code == 200, response.text
        answer = response.json()["choices"][0]["message"]["content"]
        self._messages.append({"role": "assistant", "content": answer})

        usage = response.json()["usage"]
        events = self._card.new_events()
        new_tokens = usage["prompt_tokens"] - self._prompt_tokens  # with the last answer
        computed = sum(event.size for event in events if event.is_prefill)
        cached = usage["prompt_tokens_details"]["cached_tokens"]
        print(f"{usage['prompt_tokens']} tokens: {new_tokens} new, {computed} computed")
        assert [event for event in events if event.name in ("refused", "context")] == []
        assert abs(computed - new_tokens) <= MAX_RECOMPUTED_TOKENS
        assert cached >= self._prompt_tokens - MAX_RECOMPUTED_TOKENS
        self._prompt_tokens = usage["prompt_tokens"]
        self.total_tokens = usage["total_tokens"]


# The shapes have small weights. These cards leave about as much beside them as users' cards do.
@pytest.mark.parametrize(
    ("shape", "card_mib"),
    [
        pytest.param("gemma4-31b", 10_500, id="gemma4", marks=pytest.mark.extended),
        pytest.param("qwen3.6-35b-mtp", 4500, id="qwen3.6", marks=pytest.mark.extended),
        pytest.param("gpt-oss-20b", 7000, id="gpt-oss", marks=pytest.mark.extended),
        pytest.param("deepseek-v4-flash", 6200, id="deepseek-v4", marks=pytest.mark.extended),
        pytest.param("small-hybrid", 4500, id="small-hybrid"),
    ],
)
def test_chat_fills_the_listed_context_without_recomputing_its_prefix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shape: str, card_mib: int
) -> None:
    skip_without_card()
    monkeypatch.setattr(Daemon, "_hardware", b"")
    card = SimulatedCard(tmp_path / "card", card_mib, computes=False)
    card.take(300)
    with serving(tmp_path, card, write_shape(shape, tmp_path)) as daemon:
        context = listed_context(daemon, shape)
        card.new_events()  # The load may try sizes that do not fit.
        chat = Conversation(daemon, card)
        long_messages_end = context - 2 * sum(LAST_MESSAGES)
        while chat.total_tokens < long_messages_end:
            chat.turn(min(MAX_MESSAGE_TOKENS, long_messages_end - chat.total_tokens))
        for message_tokens in LAST_MESSAGES:
            chat.turn(message_tokens)
        chat.turn(context - chat.total_tokens - 2 * ANSWER_TOKENS, max_tokens=None)
        assert chat.total_tokens >= context  # An answer may fill a pool that is larger.
        assert listed_context(daemon, shape) == context


@pytest.mark.extended
def test_deepseek_v4_split_over_two_gpus_serves_a_long_chat(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """DeepSeek V4 sends 64 KiB for each token, and its first layers need the token ids."""
    skip_without_card()
    monkeypatch.setattr(Daemon, "_hardware", b"")
    model = write_shape("deepseek-v4-flash", tmp_path)
    options = ("--executor", "llama.cpp", "--max-layers", "23", "--model", str(model))
    with ExitStack() as stack:
        ticket = None
        for name in ("anna", "ben"):
            card = SimulatedCard(tmp_path / f"{name}-card", 4000, computes=False)
            daemon = Daemon(tmp_path, name, *options, join=ticket, environment=card.environment())
            stack.callback(daemon.end)
            ticket = daemon.ticket()
        daemon.wait_status(serving_on(2), "the model is split")
        card.new_events()
        chat = Conversation(daemon, card)
        for message_tokens in (MAX_MESSAGE_TOKENS, *LAST_MESSAGES):
            chat.turn(message_tokens)
