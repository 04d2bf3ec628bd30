"""What POST /v1/chat/completions refuses, and how it says so."""

import json
import logging
from typing import Any

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.api.app import DIALECTS
from pxd.api.dialects.base import ApiRequest
from pxd.api.dialects.chat_completions import ChatRequest, parse_request
from pxd.api.parsing.response_format import ANY_OBJECT
from pxd.serving.requests.generation import Delta, InvalidRequest
from tests.api.fakes import LiveServer

USER = {"role": "user", "content": "hi"}
UNKNOWN = {"type": "hologram"}


def chat(body: bytes) -> ApiRequest:
    return parse_request(body)[0]


def refused(fields: dict[str, Any]) -> InvalidRequest:
    with pytest.raises(InvalidRequest) as caught:
        chat(json.dumps({"messages": [USER]} | fields).encode())
    return caught.value


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"temperature": 2.1}, "temperature"),
        ({"user": "x" * 5000}, "user"),
        ({"guided_choice": ["x" * 1000] * 1000}, "response_format"),
        ({"tools": [{"function": {"name": "f", "description": "x" * (2 << 20)}}]}, "tools"),
        ({"temperature": -0.1}, "temperature"),
        ({"temperature": "hot"}, "temperature"),
        ({"top_p": 1.5}, "top_p"),
        ({"max_tokens": 0}, "max_tokens"),
        ({"max_tokens": 1.5}, "max_tokens"),
        ({"max_completion_tokens": -2}, "max_completion_tokens"),
        ({"stop": ["a"] * 65}, "stop"),
        ({"stop": 5}, "stop"),
        ({"top_k": -2}, "top_k"),
        ({"top_k": 1.5}, "top_k"),
        ({"min_p": 1.1}, "min_p"),
        ({"repetition_penalty": 0}, "repetition_penalty"),
        ({"repetition_penalty": -1}, "repetition_penalty"),
        ({"presence_penalty": 2.1}, "presence_penalty"),
        ({"frequency_penalty": -2.1}, "frequency_penalty"),
        ({"logit_bias": [5]}, "logit_bias"),
        ({"logit_bias": {"5": 100.5}}, "logit_bias"),
        ({"logit_bias": {"hello": 1}}, "logit_bias"),
        ({"logit_bias": {"-5": 1}}, "logit_bias"),
        ({"logit_bias": {"05": 1}}, "logit_bias"),
        ({"logit_bias": {"5\n": 1}}, "logit_bias"),
        ({"logit_bias": {"9" * 400: 1}}, "logit_bias"),
        ({"logit_bias": {str(token): 1 for token in range(1025)}}, "logit_bias"),
        ({"logprobs": 5}, "logprobs"),
        ({"logprobs": True, "top_logprobs": 21}, "top_logprobs"),
        ({"top_logprobs": 3}, "top_logprobs"),
        ({"logprobs": False, "top_logprobs": 3}, "top_logprobs"),
        ({"min_tokens": -1}, "min_tokens"),
        ({"min_tokens": 6, "max_tokens": 5}, "min_tokens"),
        ({"stop_token_ids": [-1]}, "stop_token_ids[0]"),
        ({"stop_token_ids": [1] * 65}, "stop_token_ids"),
        ({"seed": "x"}, "seed"),
        ({"seed": 1 << 63}, "seed"),
        ({"n": 0}, "n"),
        ({"priority": 11}, "priority"),
        ({"priority": -11}, "priority"),
        ({"priority": 0.5}, "priority"),
        ({"timeout": 0}, "timeout"),
        ({"timeout": -1}, "timeout"),
        ({"timeout": 86401}, "timeout"),
        ({"timeout": "soon"}, "timeout"),
        ({"chat_template_kwargs": ["enable_thinking"]}, "chat_template_kwargs"),
        ({"chat_template_kwargs": {f"a{n}": 1 for n in range(33)}}, "chat_template_kwargs"),
        ({"stream": "yes"}, "stream"),
        ({"stream_options": {"include_usage": 2}}, "stream_options.include_usage"),
        ({"model": 5}, "model"),
        ({"model": "m" * 513}, "model"),
        ({"messages": []}, "messages"),
        ({"messages": "hi"}, "messages"),
        ({"messages": [{"role": "judge", "content": "x"}]}, "messages[0].role"),
        ({"messages": [USER, {"role": "user", "content": [UNKNOWN]}]}, "messages[1].content[0]"),
        (
            {"messages": [{"role": "user", "content": [{"type": "text"}]}]},
            "messages[0].content[0].text",
        ),
        (
            {"messages": [{"role": "assistant", "content": "", "tool_calls": [{}]}]},
            "messages[0].tool_calls[0].function",
        ),
    ],
)
def test_invalid_value_is_refused_with_its_param(fields: dict[str, Any], param: str) -> None:
    error = refused(fields)
    assert error.param == param
    assert str(error)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("functions", [{}]),
        ("modalities", ["text", "audio"]),
        ("audio", {"voice": "x"}),
        ("web_search_options", {}),
        ("best_of", 2),
        ("use_beam_search", True),
        ("lora_path", "a/b"),
        ("bad_words", ["x"]),
        ("mirostat", 1),
        ("include_reasoning", False),
        ("sampling_params", {"temperature": 1}),
        ("conversation", "conv_1"),
        ("continue_final_message", True),
    ],
)
def test_unimplemented_field_is_refused_as_unsupported_parameter(field: str, value: Any) -> None:
    error = refused({field: value})
    assert error.param == field
    assert error.code == "unsupported_parameter"


@pytest.mark.parametrize(
    "fields",
    [
        {"return_token_ids": False, "prompt_logprobs": None, "seed": -1, "n": 1.0},
        {"n": 1, "tools": [], "tool_choice": "none", "logprobs": False, "top_logprobs": 0},
        {"response_format": {"type": "text"}, "logit_bias": {}, "presence_penalty": 0},
        {"modalities": ["text"], "verbosity": "low", "store": True, "stop": "", "best_of": 1},
        {"messages": [USER | {"name": "anna"}], "metadata": {"a": "b"}},
        {
            "messages": [USER, {"role": "assistant", "content": "So"}],
            "continue_final_message": True,
        },
        {"include_reasoning": True, "bad_words": [], "lora_path": None, "min_keep": 0.0},
    ],
)
def test_harmless_fields_and_no_op_values_are_accepted(fields: dict[str, Any]) -> None:
    assert chat(json.dumps({"messages": [USER]} | fields).encode()).prompts


@pytest.mark.parametrize(
    ("fields", "options"),
    [
        ({"reasoning_effort": "none"}, {"enable_thinking": False, "thinking": False}),
        ({"enable_thinking": False}, {"enable_thinking": False, "thinking": False}),
        ({"thinking": {"type": "enabled"}}, {"enable_thinking": True, "thinking": True}),
        (
            {"reasoning": {"effort": "xhigh"}, "chat_template_kwargs": {"thinking": "so"}},
            {"enable_thinking": True, "thinking": "so", "reasoning_effort": "xhigh"},
        ),
    ],
)
def test_reasoning_fields_map_to_template_options(
    fields: dict[str, Any], options: dict[str, Any]
) -> None:
    call = chat(json.dumps({"messages": [USER]} | fields).encode())
    assert call.generation.template_options == options


@pytest.mark.parametrize(
    "fields",
    [
        {"think": False, "reasoning_effort": "high"},
        {"reasoning_effort": "Off"},
        {"reasoning": {"enabled": False}},
        {"thinking": {"type": "disabled"}},
        {"chat_template_kwargs": {"enable_thinking": False}},
    ],
    ids=str,
)
def test_every_api_turns_thinking_off(fields: dict[str, Any]) -> None:
    body = {"model": "m", "messages": [USER], "max_tokens": 1} | fields
    routes = {path: parse for module in DIALECTS for path, parse in module.dialect().routes.items()}
    for path in ("/v1/chat/completions", "/v1/messages", "/api/chat"):
        call, _ = routes[path](json.dumps(body).encode())
        assert call.generation.template_options == {"enable_thinking": False, "thinking": False}


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"response_format": {"type": "json_object", "schema": {"type": "array"}}}, "json_schema"),
        ({"grammar": 'root ::= "a"'}, "gbnf"),
        ({"guided_choice": ["a", "b"]}, "regex"),
    ],
)
def test_structured_output_fields_set_the_constraint_kind(
    fields: dict[str, Any], expected: str
) -> None:
    constraint = chat(json.dumps({"messages": [USER]} | fields).encode()).generation.constraint
    assert constraint is not None
    assert constraint.kind == expected
    assert constraint != ANY_OBJECT


def test_null_fields_parse_like_absent_fields() -> None:
    nulls = dict.fromkeys(field for field in ChatRequest.__struct_fields__ if field != "messages")
    message = dict.fromkeys(("name", "refusal", "tool_calls", "function_call", "audio"))
    body = {"messages": [USER | message], "stream_options": {"include_usage": None}}
    assert chat(json.dumps(nulls | body).encode()) == chat(
        json.dumps({"messages": [USER]}).encode()
    )


@pytest.mark.parametrize(
    ("message", "said"),
    [
        ({}, ""),
        ({"role": "user", "content": ""}, ""),
        ({"role": "tool", "content": None}, ""),
        ({"role": "system", "content": []}, ""),
        ({"content": None, "reasoning_content": "Hm."}, ""),
        ({"content": []}, ""),
        ({"content": None, "refusal": "No."}, "No."),
        ({"content": [{"type": "refusal", "refusal": "No."}]}, "No."),
    ],
)
def test_message_content_may_be_empty_null_or_a_refusal(message: dict[str, Any], said: str) -> None:
    turns = [USER, {"role": "assistant"} | message, USER]
    call = chat(json.dumps({"messages": turns}).encode())
    assert [message.content for message in call.prompts[0]] == ["hi", said, "hi"]


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{",
        b"[]",
        b"null",
        b'{"messages": NaN}',
        b"\xff\xfe",
        b'{"messages": [{"role": "user", "content": "\xff"}]}',
        b'{"messages": [{"role": "user", "content": "\\ud800"}]}',
        b'{"deep": ' + b"[" * 200_000,
        b'{"tools": ' + b"[" * 200_000,
    ],
)
def test_malformed_json_body_raises_invalid_request(body: bytes) -> None:
    with pytest.raises(InvalidRequest):
        chat(body)


@given(st.binary(max_size=200))
def test_arbitrary_bytes_are_refused_and_never_crash(body: bytes) -> None:
    with pytest.raises(InvalidRequest):
        chat(body)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner),
    max_leaves=8,
)
FIELDS = [
    *("temperature", "stop", "seed", "tools", "stream_options", "messages", "n", "logit_bias"),
    *("top_k", "min_tokens", "logprobs", "top_logprobs", "stop_token_ids", "repetition_penalty"),
    *("priority", "timeout", "chat_template_kwargs"),
]


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from(FIELDS), JSON))
def test_any_json_is_either_understood_or_refused(fields: dict[str, Any]) -> None:
    try:
        call = chat(json.dumps({"messages": [USER]} | fields).encode())
    except InvalidRequest:
        return
    assert call.prompts
    assert (
        call.generation.sampling.temperature is None
        or 0 <= call.generation.sampling.temperature <= 2
    )
    assert call.generation.seed is None or 0 <= call.generation.seed < 1 << 63


def test_invalid_field_gets_400_with_an_openai_error_body(server: LiveServer) -> None:
    body = {"messages": [USER], "temperature": 3}
    response = httpx.post(f"{server.url}/v1/chat/completions", json=body)
    assert response.status_code == 400
    assert response.headers["content-type"] == "application/json"
    assert response.json() == {
        "error": {
            "message": "temperature: Expected `float` <= 2.0",
            "type": "invalid_request_error",
            "param": "temperature",
            "code": None,
        }
    }
    assert server.daemon.ingress.calls == []


@pytest.mark.parametrize("kind", ["text/plain", "application/x-www-form-urlencoded", None])
def test_non_json_content_type_gets_415_only_with_an_origin_header(
    server: LiveServer, kind: str | None
) -> None:
    """Which makes its browser ask first. Programs, which send no Origin, need not name the type."""
    url, content = f"{server.url}/v1/chat/completions", json.dumps({"messages": [USER]})
    headers = {"content-type": kind} if kind else {}
    response = httpx.post(url, content=content, headers={**headers, "origin": "https://a.page"})
    assert response.status_code == 415
    assert response.json()["error"]["code"] == "unsupported_media_type"
    assert server.daemon.ingress.calls == []
    assert httpx.post(url, content=content, headers=headers).status_code == 200


def test_an_unexpected_exception_is_a_500_without_a_trace(
    server: LiveServer, caplog: pytest.LogCaptureFixture
) -> None:
    server.daemon.ingress.refusals.append(ZeroDivisionError("secret detail"))
    with caplog.at_level(logging.ERROR, "pxd.api"):
        response = httpx.post(f"{server.url}/v1/chat/completions", json={"messages": [USER]})
    assert response.status_code == 500
    assert response.json()["error"]["type"] == "server_error"
    assert "secret" not in response.text
    assert "Traceback" not in response.text
    assert "secret detail" in caplog.text
    assert httpx.get(f"{server.url}/healthz").status_code == 200


def test_an_unexpected_exception_in_mid_stream_breaks_the_connection(
    server: LiveServer, caplog: pytest.LogCaptureFixture
) -> None:
    server.daemon.ingress.scripts.append([Delta("a", 1), ZeroDivisionError("boom")])
    body = {"messages": [USER], "stream": True}
    with caplog.at_level(logging.ERROR, "pxd.api"):
        with pytest.raises(httpx.RemoteProtocolError):
            httpx.post(f"{server.url}/v1/chat/completions", json=body)
        assert httpx.get(f"{server.url}/healthz").status_code == 200
        server.__exit__()
    assert "boom" in caplog.text


def test_duplicates_in_allowed_tools_count_once() -> None:
    tool = {"type": "function", "function": {"name": "f"}}
    choice = {"type": "allowed_tools", "allowed_tools": {"mode": "auto", "tools": [tool] * 3}}
    body = {"messages": [USER], "tools": [tool], "tool_choice": choice}
    assert len(chat(json.dumps(body).encode()).generation.tools) == 1
