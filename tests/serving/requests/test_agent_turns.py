"""An agent's conversation: what of a turn's long prompt has to be computed, by counted tokens.

The chat template is that of Qwen3-4B-Instruct-2507 (Apache-2.0).
"""

from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoTokenizer

from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.executors.protocol import LoadSpec, StageInfo
from tests.scheduler.configs import with_capabilities
from tests.serving import harness
from tests.serving.requests import http_harness
from tests.serving.requests.http_harness import Client, ScriptedExecutor, encode, serving

PARAMETERS = {"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"]}
TOOLS = [
    {
        "type": "function",
        "function": {"name": name, "description": f"{name} it. " * 9, "parameters": PARAMETERS},
    }
    for name in ("read", "write", "list", "delete")
]
CALLS = [
    'I will look.\n<tool_call>\n{"name": "list", "arguments": {"path": "src/é"}}\n</tool_call>',
    '<tool_call>\n{"name": "read", "arguments": {"path": "a.py"}}\n</tool_call>\n'
    '<tool_call>\n{"name": "read", "arguments": {"path": "b.py", "lines": [1, 2.5]}}\n</tool_call>',
    "Both are fine.",
    '<tool_call>\n{"name": "write", "arguments": {"path": "c.py"}}\n</tool_call>',
    "Done.",
]


TEMPLATE = Path(__file__).with_name("qwen3_instruct.jinja").read_text()
OPENS_REASONING = "{%- if add_generation_prompt %}{{- '<think>\\n' }}{%- endif %}"
"""As in Qwen3.5's template. Both drop the reasoning before the last user message."""


class HybridExecutor(ScriptedExecutor):
    async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
        return with_capabilities(await super().load(spec, progress), state_blocks=2)


def use_template(monkeypatch: pytest.MonkeyPatch, template: str) -> None:
    tokenizer: Any = AutoTokenizer.from_pretrained(str(files("pxd.models") / "demo"))
    tokenizer.chat_template = template
    model = ChatTokenizer(tokenizer, (tokenizer.eos_token_id,))
    monkeypatch.setattr(http_harness, "demo", lambda: model)
    monkeypatch.setattr(harness, "CONTEXT", 4000)


async def say(client: Client, text: str, messages: list[dict[str, Any]]) -> dict[str, Any]:
    """Have the model answer with `text`; returns the API's answer."""
    client.script.tokens, client.script.prompt, client.script.computed = encode(text), 0, 0
    response = await client.ask(messages=messages, tools=TOOLS)
    assert response.status_code == 200, response.text
    return response.json()


@pytest.mark.slow
async def test_tool_call_turns_hit_prefix_cache_and_compute_only_new_tokens(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    use_template(monkeypatch, TEMPLATE)
    messages: list[dict[str, Any]] = [
        {"role": "system", "content": "You are an agent. " * 20},
        {"role": "user", "content": "Look at my files."},
    ]
    known = 0
    async with serving("") as client:
        for text in CALLS:
            answer = await say(client, text, messages)
            usage = answer["usage"]
            cached = usage["prompt_tokens_details"]["cached_tokens"]
            assert cached == known
            assert client.script.computed == usage["total_tokens"] - cached
            known = usage["total_tokens"]
            message = answer["choices"][0]["message"]
            messages.append(message)
            calls = message.get("tool_calls") or []
            assert len(calls) == text.count("<tool_call>")
            messages += [
                {"role": "tool", "tool_call_id": call["id"], "content": "some text " * 30}
                for call in calls
            ]
            if not calls:
                messages.append({"role": "user", "content": "Go on."})
    assert known > 1000


@pytest.mark.slow
async def test_hybrid_model_hits_prefix_cache_when_template_drops_reasoning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The head finds the opening of an answer after the token that ends a message.
    use_template(monkeypatch, TEMPLATE.replace("<|im_end|>", "<|end|>") + OPENS_REASONING)
    messages: list[dict[str, Any]] = [
        {"role": "system", "content": "You are an agent. " * 20},
        {"role": "user", "content": "Look at my files."},
    ]
    kept = 0  # tokens that this prompt has in common with an earlier one, but for the last few
    after_user: list[int] = []
    async with serving("", executor=HybridExecutor) as client:
        for text in CALLS:
            answer = await say(client, f"Let me see.\n</think>\n\n{text}", messages)
            usage, message = answer["usage"], answer["choices"][0]["message"]
            assert kept - 20 <= usage["prompt_tokens_details"]["cached_tokens"]
            assert message["reasoning_content"].strip() == "Let me see."
            if messages[-1]["role"] == "user":
                after_user.append(usage["prompt_tokens"])
            calls = message.get("tool_calls") or []
            messages += [message] + [
                {"role": "tool", "tool_call_id": call["id"], "content": "some text " * 30}
                for call in calls
            ]
            kept = usage["prompt_tokens"] if calls else after_user[-1]
            if not calls:
                messages.append({"role": "user", "content": "Go on."})
    assert kept > 1000
