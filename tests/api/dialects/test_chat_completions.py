"""POST /v1/chat/completions as the real openai client sees it."""

import httpx
import openai
import pytest
import trio

from pxd.serving.requests.generation import (
    DeadlineExceeded,
    Delta,
    Generation,
    GenerationFailed,
    Message,
    NotReady,
    Overloaded,
    Sampling,
)
from tests.api.fakes import LiveServer

HELLO = [{"role": "user", "content": "hello there you"}]


def test_non_streamed_response_has_message_finish_reason_and_usage(client: openai.OpenAI) -> None:
    completion = client.chat.completions.create(model="demo", messages=HELLO)
    assert completion.id == f"chatcmpl-{completion._request_id}"
    assert completion.object == "chat.completion"
    assert completion.model == "demo"
    assert completion.choices[0].message.role == "assistant"
    assert completion.choices[0].message.content == "hello there you"
    assert completion.choices[0].finish_reason == "stop"
    assert completion.usage is not None
    assert completion.usage.model_dump(exclude_none=True) == {
        "prompt_tokens": 3,
        "completion_tokens": 4,
        "total_tokens": 7,
        "prompt_tokens_details": {"cached_tokens": 0},
        "completion_tokens_details": {"reasoning_tokens": 0},
    }


def test_streamed_choices_begin_in_index_order(client: openai.OpenAI, server: LiveServer) -> None:
    server.daemon.ingress.scripts += [[trio.Event()], [Delta("b", 1), trio.Event()]]
    with client.chat.completions.stream(model="demo", messages=HELLO, n=2) as stream:
        next(event for event in stream if event.type == "content.delta" and event.delta)
        choices = stream.current_completion_snapshot.choices
    assert [choice.message.content for choice in choices] == ["", "b"]


def test_max_tokens_accepts_int64_max(client: openai.OpenAI) -> None:
    completion = client.chat.completions.create(model="demo", messages=HELLO, max_tokens=2**63 - 1)
    assert completion.choices[0].finish_reason == "stop"


def test_stream_sends_role_then_content_then_finish_reason(client: openai.OpenAI) -> None:
    chunks = list(client.chat.completions.create(model="demo", messages=HELLO, stream=True))
    assert len({chunk.id for chunk in chunks}) == 1
    assert chunks[0].choices[0].delta.role == "assistant"
    assert [chunk.choices[0].delta.content for chunk in chunks] == [
        *("", "hello", " there", " you"),
        None,
    ]
    assert [chunk.choices[0].finish_reason for chunk in chunks] == [*[None] * 4, "stop"]
    assert all(chunk.usage is None for chunk in chunks)


def test_include_usage_adds_a_final_usage_chunk(client: openai.OpenAI) -> None:
    *chunks, last = client.chat.completions.create(
        model="demo", messages=HELLO, stream=True, stream_options={"include_usage": True}
    )
    assert all(chunk.usage is None for chunk in chunks)
    assert last.choices == []
    assert last.usage is not None
    assert (last.usage.prompt_tokens, last.usage.completion_tokens) == (3, 4)


def test_the_length_limit_is_a_finish_reason(server: LiveServer, client: openai.OpenAI) -> None:
    server.daemon.ingress.scripts.append([Delta("a", 1), Delta("b", 1, "length")])
    completion = client.chat.completions.create(model="demo", messages=HELLO)
    assert completion.choices[0].finish_reason == "length"
    assert completion.choices[0].message.content == "ab"


THINKING = [
    Delta("", 1),
    Delta("", 1, reasoning="Two and "),
    Delta("Four", 2, reasoning="two."),
    Delta(".", 1),
    Delta("", 0, "stop"),
]


def test_reasoning_content_is_separate_from_content(
    server: LiveServer, client: openai.OpenAI
) -> None:
    server.daemon.ingress.scripts.append(list(THINKING))
    completion = client.chat.completions.create(model="demo", messages=HELLO)
    message = completion.choices[0].message
    assert message.content == "Four."
    assert message.reasoning_content == "Two and two."  # type: ignore[attr-defined]
    assert completion.usage is not None
    assert completion.usage.completion_tokens == 5
    plain = client.chat.completions.create(model="demo", messages=HELLO)
    assert "reasoning_content" not in plain.choices[0].message.model_dump()


def test_reasoning_is_streamed_before_the_content(
    server: LiveServer, client: openai.OpenAI
) -> None:
    server.daemon.ingress.scripts.append(list(THINKING))
    chunks = client.chat.completions.create(model="demo", messages=HELLO, stream=True)
    deltas = [chunk.choices[0].delta.model_dump(exclude_none=True) for chunk in chunks]
    assert deltas == [
        {"role": "assistant", "content": ""},
        {"reasoning_content": "Two and "},
        {"reasoning_content": "two."},
        {"content": "Four"},
        {"content": "."},
        {},
    ]


def test_chat_template_kwargs_become_template_options(
    server: LiveServer, client: openai.OpenAI
) -> None:
    options = {"enable_thinking": True, "budget": {"tokens": 3}}
    client.chat.completions.create(
        model="demo", messages=HELLO, extra_body={"chat_template_kwargs": options}
    )
    [(_, _, generation)] = server.daemon.ingress.calls
    assert generation.template_options == options


def test_messages_and_sampling_parameters_reach_the_ingress(
    server: LiveServer, client: openai.OpenAI
) -> None:
    client.chat.completions.create(
        model="demo",
        messages=[
            {"role": "system", "content": "s"},
            {"role": "developer", "content": "d"},
            {"role": "assistant", "content": "a"},
            {
                "role": "user",
                "content": [{"type": "text", "text": "one "}, {"type": "text", "text": "two"}],
            },
        ],
        temperature=0.5,
        top_p=0.9,
        max_completion_tokens=7,
        stop=["x", "yy"],
        seed=3,
        user="somebody",
        n=1,
        logprobs=True,
        top_logprobs=2,
        presence_penalty=0.5,
        frequency_penalty=-0.25,
        logit_bias={"5": -100, "0": 1},
        response_format={"type": "text"},
        extra_body={
            "a_field_of_another_dialect": [1],
            "top_k": 40,
            "min_p": 0.05,
            "repetition_penalty": 1.1,
            "min_tokens": 2,
            "stop_token_ids": [7, 8],
        },
    )
    assert server.daemon.ingress.calls == [
        (
            "demo",
            (
                Message("system", "s"),
                Message("developer", "d"),
                Message("assistant", "a"),
                Message("user", "one \ntwo"),
            ),
            Generation(
                max_tokens=7,
                sampling=Sampling(
                    temperature=0.5,
                    top_p=0.9,
                    top_k=40,
                    min_p=0.05,
                    repetition_penalty=1.1,
                    has_vllm_penalty=True,
                    presence_penalty=0.5,
                    frequency_penalty=-0.25,
                    logit_bias=((5, -100.0), (0, 1.0)),
                ),
                logprobs=2,
                min_tokens=2,
                stop=("x", "yy"),
                stop_token_ids=(7, 8),
                seed=3,
            ),
        )
    ]


def test_null_or_missing_fields_use_generation_defaults(server: LiveServer) -> None:
    body = {"messages": HELLO, "temperature": None, "stop": None, "stream": None}
    assert httpx.post(f"{server.url}/v1/chat/completions", json=body).status_code == 200
    assert server.daemon.ingress.calls[0][0] is None
    assert server.daemon.ingress.calls[0][2] == Generation()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"stop": "end"}, Generation(stop=("end",))),
        ({"max_tokens": 5}, Generation(max_tokens=5)),
        ({"max_tokens": 5, "max_completion_tokens": 6}, Generation(max_tokens=5)),
        ({"max_tokens": -1, "max_completion_tokens": 6}, Generation(max_tokens=6)),
        ({"seed": -2}, Generation(seed=(1 << 63) - 2)),
        ({"temperature": 0}, Generation(sampling=Sampling(temperature=0.0))),
        ({"logprobs": True}, Generation(logprobs=0)),
        ({"logprobs": False, "top_logprobs": 0}, Generation()),
        ({"extra_body": {"top_k": -1}}, Generation(sampling=Sampling(top_k=0))),
        ({"extra_body": {"priority": -3}}, Generation(priority=-3)),
        ({"extra_body": {"timeout": 30}}, Generation(timeout=30.0)),
        (
            {"extra_body": {"min_tokens": 5}, "max_tokens": 5},
            Generation(max_tokens=5, min_tokens=5),
        ),
    ],
)
def test_parameter_variants_map_to_generation_fields(
    server: LiveServer, client: openai.OpenAI, fields: dict, expected: Generation
) -> None:
    client.chat.completions.create(model="demo", messages=HELLO, **fields)
    assert server.daemon.ingress.calls[0][2] == expected


def test_unknown_model_gets_404_model_not_found(client: openai.OpenAI) -> None:
    with pytest.raises(openai.NotFoundError) as caught:
        client.chat.completions.create(model="other", messages=HELLO)
    assert caught.value.code == "model_not_found"
    assert caught.value.param == "model"


@pytest.mark.parametrize("stream", [False, True])
def test_not_ready_gets_503_with_retry_after(
    server: LiveServer, client: openai.OpenAI, stream: bool
) -> None:
    server.daemon.ingress.refusals.append(NotReady("4.4 GiB are missing", retry_after=9))
    with pytest.raises(openai.InternalServerError) as caught:
        client.chat.completions.create(model="demo", messages=HELLO, stream=stream)
    assert caught.value.status_code == 503
    assert caught.value.response.headers["retry-after"] == "9"
    assert caught.value.code == "not_ready"
    assert "4.4 GiB are missing" in caught.value.message


@pytest.mark.parametrize("stream", [False, True])
def test_failure_before_the_first_delta_gets_502(
    server: LiveServer, client: openai.OpenAI, stream: bool
) -> None:
    server.daemon.ingress.scripts.append([GenerationFailed("no pipeline came back")])
    with pytest.raises(openai.InternalServerError) as caught:
        client.chat.completions.create(model="demo", messages=HELLO, stream=stream)
    assert caught.value.status_code == 502
    assert caught.value.code == "generation_failed"
    assert "no pipeline came back" in caught.value.message
    assert server.daemon.ingress.answers[0].left.wait(5)


@pytest.mark.parametrize("stream", [False, True])
def test_overloaded_gets_429_with_retry_after(
    server: LiveServer, client: openai.OpenAI, stream: bool
) -> None:
    server.daemon.ingress.refusals.append(Overloaded("8192 are here already", retry_after=9))
    with pytest.raises(openai.RateLimitError) as caught:
        client.chat.completions.create(model="demo", messages=HELLO, stream=stream)
    assert caught.value.response.headers["retry-after"] == "9"
    assert caught.value.code == "overloaded"
    assert "8192 are here already" in caught.value.message


@pytest.mark.parametrize("stream", [False, True])
def test_deadline_exceeded_gets_504_that_the_client_does_not_retry(
    server: LiveServer, stream: bool
) -> None:
    server.daemon.ingress.refusals.append(DeadlineExceeded("did not finish within 5 s"))
    with (
        openai.OpenAI(base_url=f"{server.url}/v1", api_key="none", max_retries=2) as client,
        pytest.raises(openai.InternalServerError) as caught,
    ):
        client.chat.completions.create(model="demo", messages=HELLO, stream=stream)
    assert caught.value.status_code == 504
    assert caught.value.code == "deadline_exceeded"
    assert len(server.daemon.ingress.calls) == 1


def test_client_id_differs_by_api_key_and_user(server: LiveServer) -> None:
    names = []
    for key, user in [("k1", "u"), ("k2", "u"), ("k1", "v"), ("k1", "u")]:
        with openai.OpenAI(base_url=f"{server.url}/v1", api_key=key) as client:
            client.chat.completions.create(model="demo", messages=HELLO, user=user)
        names.append(server.daemon.ingress.clients[-1])
    assert names[0] == names[3]
    assert len(set(names)) == 3
    assert all(len(name) <= 32 for name in names)


@pytest.mark.parametrize("stream", [False, True])
def test_session_comes_from_x_session_id_or_else_the_user_field(
    server: LiveServer, client: openai.OpenAI, stream: bool
) -> None:
    for headers, user in [({"X-Session-Id": "s"}, "u"), ({}, "u"), ({}, "")]:
        answer = client.chat.completions.create(
            model="demo", messages=HELLO, user=user, extra_headers=headers, stream=stream
        )
        if stream:
            list(answer)
    assert server.daemon.ingress.sessions[-3:] == ["s", "u", ""]


def test_mid_stream_failure_raises_api_error_in_the_client(
    server: LiveServer, client: openai.OpenAI
) -> None:
    server.daemon.ingress.scripts.append([Delta("so", 1), GenerationFailed("all heads gone")])
    chunks = client.chat.completions.create(model="demo", messages=HELLO, stream=True)
    assert [next(chunks).choices[0].delta.content for _ in range(2)] == ["", "so"]
    with pytest.raises(openai.APIError, match="all heads gone"):
        next(chunks)


def test_output_ending_without_finish_reason_is_a_server_error(
    server: LiveServer, client: openai.OpenAI
) -> None:
    server.daemon.ingress.scripts.append([Delta("so", 1)])
    with pytest.raises(openai.InternalServerError, match="ended unexpectedly"):
        client.chat.completions.create(model="demo", messages=HELLO)


@pytest.mark.slow
def test_the_client_retries_by_itself_until_the_cluster_is_ready(server: LiveServer) -> None:
    server.daemon.ingress.refusals.append(NotReady("loading", retry_after=1))
    with openai.OpenAI(base_url=f"{server.url}/v1", api_key="none", max_retries=1) as client:
        completion = client.chat.completions.create(model="demo", messages=HELLO)
    assert completion.choices[0].message.content == "hello there you"
