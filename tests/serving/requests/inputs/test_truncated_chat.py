"""Truncation of chats that exceed the context."""

import json
import random
from types import SimpleNamespace
from typing import Any

import pytest

from pxd.api.dialects import ollama
from pxd.chat.conversation import Message
from pxd.chat.tokenization.tokenizer import PromptTooLong
from pxd.cluster.model_settings import ModelSettings
from pxd.serving.requests.inputs.sampling_defaults import apply_model_settings
from pxd.serving.requests.inputs.truncated_chat import encode_with_truncation
from tests.serving.requests.http_harness import serving


async def encode_characters(chat: Any, context: int) -> Any:
    text = "".join(message.content for message in chat)
    if len(text) > context:
        raise PromptTooLong(len(text))
    return SimpleNamespace(tokens=text), None


@pytest.mark.parametrize("system_length", [100, 4000], ids=["short-system", "long-system"])
async def test_truncation_keeps_prompt_prefix_stable_across_most_turns(system_length: int) -> None:
    lengths = random.Random(0)
    system = "s" * system_length
    chat = [Message("developer", system)]
    previous = ""
    num_rereads = 0
    for turn in range(300):
        chat.append(Message("user", str(turn).ljust(lengths.randint(5, 50))))
        encoded, _ = await encode_with_truncation(encode_characters, 1, tuple(chat), 8000)
        text = str(encoded.tokens)
        assert text.startswith(system)
        assert text.endswith(chat[-1].content)
        if not text.startswith(previous):
            num_rereads += 1
            assert len(text) >= (system_length + 8000) // 2
        previous = text
        chat.append(Message("assistant", "a" * lengths.randint(10, 150)))
    assert 0 < num_rereads < 30


@pytest.mark.parametrize(
    "notes",
    [[], [Message("user", "<system-reminder>Hurry.</system-reminder>")]],
    ids=["plain", "reminder"],
)
async def test_truncation_keeps_all_results_of_a_task_that_fits(notes: list[Message]) -> None:
    chat = []
    for task in range(6):
        chat.append(Message("user", "Go."))
        for step in range(22):
            chat += [Message("assistant", ""), Message("tool", f"<{task}>".ljust(100))]
            if step % 4 == 0:
                chat += notes
            encoded, _ = await encode_with_truncation(encode_characters, None, tuple(chat), 3300)
            assert str(encoded.tokens).count(f"<{task}>") == step + 1


@pytest.mark.parametrize(
    ("setting", "requested", "expected"),
    [(None, None, False), (None, True, True), ("on", None, True), ("on", False, False)],
)
def test_truncate_setting_applies_to_chats_unless_the_request_decides(
    setting: Any, requested: bool | None, expected: bool
) -> None:
    body = {"model": "m", "messages": [{"role": "user", "content": "Hi."}], "truncate": requested}
    request, _ = ollama.dialect().routes["/api/chat"](json.dumps(body).encode())
    settings = ModelSettings(truncate=setting)
    _, generation = apply_model_settings(request.prompts[0], request.generation, settings)
    assert bool(generation.drops_oldest) == expected


@pytest.mark.parametrize(
    ("setting", "requested", "expected"),
    [
        (None, None, "disabled"),
        (None, "auto", "auto"),
        ("on", None, "auto"),
        ("on", "disabled", "disabled"),
    ],
)
async def test_responses_api_reports_the_truncation_that_applies(
    monkeypatch: pytest.MonkeyPatch, setting: Any, requested: str | None, expected: str
) -> None:
    monkeypatch.setattr("tests.serving.harness.CONTEXT", 256)
    settings = ModelSettings(truncate=setting)
    monkeypatch.setattr(
        "pxd.serving.requests.ingress.apply_model_settings",
        lambda prompt, generation, _: apply_model_settings(prompt, generation, settings),
    )
    chat = [{"role": "user", "content": text} for text in ("1 + " * 300, "2 + 2?")]
    async with serving("") as client:
        fields = {"model": "sums", "truncation": requested}
        short = await client.post("/v1/responses", input=chat[1:], **fields)
        assert short.json()["truncation"] == expected
        too_long = await client.post("/v1/responses", input=chat, **fields)
        assert bool(too_long.json()["error"]) == (expected == "disabled")
