"""What reaches the model from Ollama's API."""

from copy import deepcopy
from typing import Any

import pytest

from pxd.chat.tokenization.tokenizer import ChatTokenizer
from tests.serving.requests.http_harness import demo, encode, serving


async def test_generate_sends_raw_prompt_for_identity_template_or_base_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with serving("") as client:

        async def generate(**fields: Any) -> Any:
            client.script.prompt = 0
            answer = await client.post(
                "/api/generate", model="sums", prompt="1 +", stream=False, **fields
            )
            return answer.json().get("error") or answer.json()["prompt_eval_count"]

        bare = len(encode("1 +"))
        assert await generate() > bare == await generate(template="{{ .Prompt }}")
        assert "template:" in await generate(template="Q: {{ .Prompt }}")
        tokenizer = deepcopy(demo()._tokenizer)
        tokenizer.chat_template = None
        base = ChatTokenizer(tokenizer, demo().vocabulary.eos)
        monkeypatch.setattr("tests.serving.requests.http_harness.demo", lambda: base)
        assert await generate() == bare < await generate(system="Add.")


async def test_truncate_drops_the_oldest_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.serving.harness.CONTEXT", 256)
    async with serving("") as client:

        async def chat(*messages: tuple[str, str], **fields: Any) -> Any:
            client.script.prompt = 0
            said = [{"role": role, "content": text} for role, text in messages]
            answer = await client.post(
                "/api/chat", model="sums", messages=said, stream=False, **fields
            )
            return answer.json().get("error") or answer.json()["prompt_eval_count"]

        system, long = ("system", "Add."), ("user", "1 + " * 300)
        rest = ("user", "2 + 2?"), ("assistant", "4"), ("user", "3 + 3?")
        whole = system, long, ("assistant", "300"), *rest
        assert "too long" in await chat(*whole)
        assert await chat(*whole, truncate=True) == await chat(system, *rest)
        assert "too long" in await chat(*rest[:2], long, truncate=True)
