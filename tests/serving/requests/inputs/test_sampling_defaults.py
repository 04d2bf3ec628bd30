"""A request's own fields come first, then the model's settings, then its files: in each dialect."""

from typing import Any

import pytest

from pxd.cluster.model_settings import Reasoning
from pxd.serving.requests.generation import Generation, Message
from pxd.serving.requests.inputs.reasoning_effort import apply_reasoning_setting, thinking_options
from tests.serving.requests.http_harness import Client, serving
from tests.serving.views import configure

GO = {"role": "user", "content": "go"}
SET = "Answer in Latin, always."
OWN = {"temperature": 0.0, "top_p": 1.0}


def chats(system: str) -> dict[str, dict[str, Any]]:
    """The same chat for each route; without a system message if that is empty."""
    messages = [*([{"role": "system", "content": system}] if system else []), GO]
    return {
        "/v1/chat/completions": {"messages": messages},
        "/v1/responses": {"input": "go", "instructions": system or None},
        "/v1/messages": {"messages": [GO], "system": system or None, "max_tokens": 99},
        "/api/chat": {"messages": messages},
        "/api/generate": {"prompt": "go", "system": system or None},
    }


async def asked(client: Client, path: str, **fields: Any) -> dict[str, Any]:
    model = client.node.view.plan.models[0].name
    response = await client.post(path, model=model, stream=False, **fields)
    assert response.status_code == 200, response.text
    return response.json()


async def test_model_settings_fill_unset_request_fields_in_every_dialect() -> None:
    async with serving("one two three") as client:
        model = client.node.view.plan.models[0].name

        async def count(system: str) -> int:
            body = chats(system)["/v1/messages"]
            return (await asked(client, "/v1/messages/count_tokens", **body))["input_tokens"]

        with_set, with_own = await count(SET), await count("Hi")
        values = {"system": SET, "temperature": 0.25, "top_p": 0.5, "presence_penalty": 1.0}
        configure(client.node.view, model, values | {"stop": (" three",)})
        assert (await count(""), await count("Hi")) == (with_set, with_own)
        for system, own, tokens in (("", {}, with_set), ("Hi", OWN, with_own)):
            for path, body in chats(system).items():
                fields = {"options": own} if path.startswith("/api/") else own
                answer = await asked(client, path, **body, **fields)
                usage = answer.get("usage") or {"input_tokens": answer["prompt_eval_count"]}
                cached = usage.get("cache_read_input_tokens", 0)
                assert (usage.get("prompt_tokens") or usage["input_tokens"] + cached) == tokens
                sampling = client.script.new_requests[-1].sampling
                expected = (0.0, 1.0, 1.0) if own else (0.25, 0.5, 1.0)
                assert (sampling.temperature, sampling.top_p, sampling.presence_penalty) == expected
                client.script.prompt = 0


async def test_request_can_disable_max_tokens_stop_and_penalty_settings() -> None:
    async with serving("one two three") as client:
        model = client.node.view.plan.models[0].name
        values = {"system": SET, "max_tokens": 1, "stop": (" three",), "frequency_penalty": 1.0}
        configure(client.node.view, model, values)

        async def text(**fields: Any) -> str:
            answer = await asked(client, "/v1/completions", prompt="go", **fields)
            assert answer["usage"]["prompt_tokens"] < 4
            return answer["choices"][0]["text"]

        assert (await text(), await text(max_tokens=-1)) == ("o", "one two")
        assert await text(max_tokens=99, stop=[], frequency_penalty=0) == "one two three"
        assert client.script.new_requests[-1].sampling.frequency_penalty == 0
        options = {"num_predict": -1}
        answer = await asked(client, "/api/generate", prompt="go", raw=True, options=options)
        assert answer["response"] == "one two"


@pytest.mark.slow
async def test_a_resumed_answer_keeps_the_settings_with_which_it_began() -> None:
    async with serving("one two three", dies_at=1) as client:
        view, ingress = client.node.view, client.node.ingress
        model = view.plan.models[0].name
        configure(view, model, {"temperature": 0.25, "system": SET})
        async with await ingress.generate(model, (Message("user", "go"),), Generation()) as stream:
            configure(view, model, {"temperature": 2.0, "system": "", "stop": (" two",)})
            assert "".join([delta.text async for delta in stream]) == "one two three"
        assert [each.sampling.temperature for each in client.script.new_requests] == [0.25, 0.25]


@pytest.mark.parametrize(
    ("request_says", "setting", "result"),
    [
        (None, "off", False),
        (None, "on", True),
        (None, "high", "high"),
        (True, "high", "high"),
        (True, "off", True),
        ("low", "high", "low"),
        ("none", "high", False),
    ],
)
def test_reasoning_setting_applies_unless_request_overrides_it(
    request_says: str | bool | None, setting: Reasoning, result: str | bool
) -> None:
    assert apply_reasoning_setting(thinking_options(request_says), setting) == thinking_options(
        result
    )


@pytest.mark.parametrize("switch", ["thinking", "enable_thinking"])
@pytest.mark.parametrize("setting", [None, "off", "high"])
def test_thinking_or_enable_thinking_false_turns_reasoning_off(
    switch: str, setting: Reasoning | None
) -> None:
    assert apply_reasoning_setting({switch: False}, setting) == thinking_options(False)
