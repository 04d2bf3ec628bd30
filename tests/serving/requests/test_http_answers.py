"""What a client is told of its answer: characters, stop strings, log probabilities, parameters."""

from typing import Any

import msgspec
import pytest

from pxd.bounds import MAX_CONTEXT
from pxd.models.config import RequestDefaults
from pxd.request_options import Generate
from pxd.scheduler.blocks import BLOCK_TOKENS
from tests.serving.requests.http_harness import BOTH, demo, encode, serving


@BOTH
async def test_multi_token_utf8_characters_are_never_split(stream: bool) -> None:
    text = "a🙂b👩‍👩‍👧é 東京🙂"
    assert len(encode("🙂")) == 4, "the demo's tokenizer has a token for each of its bytes"
    async with serving(text) as client:
        answer = await client.answer(stream=stream)
    assert (answer.text, answer.finish) == (text, "stop")
    assert not any("\N{REPLACEMENT CHARACTER}" in piece for piece in answer.pieces)
    if stream:
        assert "a" in answer.pieces  # The three bytes that have come with it must wait.


@BOTH
async def test_character_cut_by_max_tokens_becomes_replacement_character(
    stream: bool,
) -> None:
    """Which is what decoding these tokens gives."""
    async with serving("ab🙂") as client:
        answer = await client.answer(stream=stream, max_tokens=len(encode("ab")) + 2)
    assert (answer.text, answer.finish) == ("ab\N{REPLACEMENT CHARACTER}", "length")


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    ("text", "stop", "seen"),
    [
        ("one two THE_END three", "THE_END", "one two "),
        ("one two THE_EMU three", "THE_END", "one two THE_EMU three"),
        ("one 🙂🙃 two", "🙂🙃", "one "),
        ("one 🙂🙂 two", "🙂🙃", "one 🙂🙂 two"),
        ("one two", "wo", "one t"),
        ("one two TH", "THE_END", "one two TH"),
    ],
)
async def test_stop_string_is_excluded_from_text_and_logprobs(
    text: str, stop: str, seen: str, stream: bool
) -> None:
    assert len(encode(stop)) > 1 or text == "one two"
    async with serving(text) as client:
        answer = await client.answer(stream=stream, stop=[stop, "never"], logprobs=True)
    assert (answer.text, answer.finish) == (seen, "stop")
    assert answer.logprobs is not None
    told = b"".join(bytes(entry["bytes"]) for entry in answer.logprobs["content"])
    # Of the token in which the stop string begins, the beginning was sent.
    assert told.startswith(seen.encode())
    assert len(told) == len(seen.encode()) or text == "one two"


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    ("stops", "seen"),
    [
        # Where one begins with another, the shorter is met first.
        (["THE_END", "THE"], "one two "),
        (["THE", "THE_END"], "one two "),
        # Of those that overlap, the one that begins first counts, though it ends last.
        (["two THE_END", "HE"], "one "),
        (["wo", "two T", "two X"], "one "),
        (["E_ENX", "D three", "never"], "one two THE_EN"),
        (["x", "y", "z", "THE_END three"], "one two "),
    ],
)
async def test_output_ends_at_earliest_starting_stop_string(
    stops: list[str], seen: str, stream: bool
) -> None:
    async with serving("one two THE_END three") as client:
        answer = await client.answer(stream=stream, stop=stops)
    assert (answer.text, answer.finish) == (seen, "stop")


async def test_text_that_cannot_become_a_stop_string_is_sent_at_once() -> None:
    """And what might is held back until it is certain, and then sent once."""
    async with serving("abTHE_EMU") as client:
        answer = await client.answer(stream=True, stop="THE_END")
    pieces = [piece for piece in answer.pieces if piece]
    assert len(pieces) > 2
    assert not any("THE_END".startswith(piece) for piece in pieces)
    assert "".join(pieces) == "abTHE_EMU"


async def test_min_tokens_holds_back_stop_strings_and_eos() -> None:
    async with serving("one two three") as client:
        answer = await client.answer(stream=False, stop="two", min_tokens=100)
    assert answer.text == "one two three"
    assert client.script.new_requests[0].sampling.min_length > 100
    assert client.script.new_requests[0].sampling.suppressed == demo().vocabulary.eos


@BOTH
async def test_logprobs_have_one_entry_per_token_with_bytes_and_top_logprobs(stream: bool) -> None:
    async with serving("b🙂") as client:
        answer = await client.answer(stream=stream, logprobs=True, top_logprobs=2)
    assert answer.logprobs is not None
    content = answer.logprobs["content"]
    assert bytes(byte for entry in content for byte in entry["bytes"]) == "b🙂".encode()
    assert content[0] == {
        "token": "b",
        "logprob": 0.0,
        "bytes": [98],
        "top_logprobs": [
            {"token": "b", "logprob": 0.0, "bytes": [98]},
            {"token": "<|end|>", "logprob": -9.0, "bytes": list(b"<|end|>")},
        ],
    }
    assert [entry["logprob"] for entry in content] == [-place / 8 for place in range(5)]
    assert content[1]["token"] == "\N{REPLACEMENT CHARACTER}"


@BOTH
async def test_logprobs_are_omitted_unless_requested(stream: bool) -> None:
    """Though this model gives some unasked."""
    async with serving("abc") as client:
        assert (await client.answer(stream=stream)).logprobs is None


async def test_stop_tokens_end_the_answer() -> None:
    async with serving("one two x") as client:
        answer = await client.answer(stream=False, stop_token_ids=[encode("x")[0]])
    assert (answer.text, answer.finish) == ("one two ", "stop")


@pytest.mark.slow
@BOTH
async def test_resumed_request_keeps_text_logprobs_and_penalty_history(stream: bool) -> None:
    """And neither text nor log probabilities come twice or get lost."""
    text = "aab🙂🙂"
    async with serving(text, dies_at=6) as client:
        answer = await client.answer(stream=stream, logprobs=True, repetition_penalty=1.5)
    assert (answer.text, answer.finish) == (text, "stop")
    assert answer.logprobs is not None
    assert bytes(b for e in answer.logprobs["content"] for b in e["bytes"]) == text.encode()
    first, again = client.script.new_requests
    assert first.history is not None
    assert again.history is not None
    assert (first.history.output, again.history.prompt) == ((), first.history.prompt)
    assert list(again.history.output) == encode(text)[:6]


async def test_all_sampling_parameters_reach_the_executor() -> None:
    fields = {
        "temperature": 0.5,
        "top_p": 0.9,
        "top_k": 40,
        "min_p": 0.05,
        "repetition_penalty": 1.1,
        "presence_penalty": 0.5,
        "frequency_penalty": -0.25,
        "seed": 3,
    }
    async with serving("abc") as client:
        response = await client.ask(
            **fields,
            logit_bias={"5": -100},
            logprobs=True,
            top_logprobs=2,
            min_tokens=2,
            stop_token_ids=[7],
        )
    [new_request] = client.script.new_requests
    prompt = response.json()["usage"]["prompt_tokens"]
    assert msgspec.structs.asdict(new_request.sampling) == {
        **fields,
        "logit_bias": ((5, -100.0),),
        "logprobs": 2,
        "min_length": prompt + 2,
        "suppressed": (*demo().vocabulary.eos, 7),
        "grammar": b"",
        "penalty_window": 0,
    }
    assert new_request.task == Generate()
    assert new_request.history is not None
    assert new_request.history.output == ()
    assert new_request.history.prompt


@pytest.mark.parametrize(("wish", "expected"), [(None, 1.0), (0.6, 0.6)])
async def test_a_default_temperature_is_for_models_without_their_own(
    wish: float | None, expected: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    vocabulary = msgspec.structs.replace(demo().vocabulary, temperature=wish)
    monkeypatch.setattr(demo(), "vocabulary", vocabulary)
    async with serving("abc") as client:
        await client.ask(temperature=None)
    assert client.script.new_requests[0].sampling.temperature == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "fields", "expected"),
    [
        ((1.05, None), {}, (1.05, 0)),
        ((1.05, None), {"repetition_penalty": 1}, (1, 0)),
        ((1, None), {"repeat_penalty": 1.5}, (1.5, 64)),
        ((1.05, 256), {"repeat_penalty": 1.5}, (1.5, 256)),
        ((1.05, 256), {"repeat_last_n": 8}, (1.05, 8)),
        ((1.05, 256), {"repeat_last_n": 0}, (1, 0)),
        ((1.05, 256), {"repeat_last_n": -1}, (1.05, MAX_CONTEXT)),
    ],
)
async def test_request_repetition_penalty_and_window_override_model_defaults(
    own: tuple, fields: dict[str, Any], expected: tuple, monkeypatch: pytest.MonkeyPatch
) -> None:
    changes = {"repetition_penalty": own[0], "penalty_window": own[1]}
    monkeypatch.setattr(demo(), "vocabulary", msgspec.structs.replace(demo().vocabulary, **changes))
    async with serving("abc") as client:
        await client.ask(**fields)
        await client.post("/api/generate", model="sums", prompt="go", options=fields)
    found = [
        (o.sampling.repetition_penalty, o.sampling.penalty_window)
        for o in client.script.new_requests
    ]
    assert found[0] == expected
    assert found[1] == expected or "repetition_penalty" in fields


@pytest.mark.parametrize(
    ("fields", "param", "message"),
    [
        ({"logit_bias": {"5": 1, "752": 1}}, "logit_bias", "752"),
        ({"logit_bias": {"999999999": 1}}, "logit_bias", "999999999"),
        ({"stop_token_ids": [7, 752]}, "stop_token_ids", "752"),
        ({"max_tokens": 0}, "max_tokens", "max_tokens"),
        ({"max_completion_tokens": 0}, "max_completion_tokens", "max_completion_tokens"),
    ],
)
async def test_out_of_vocabulary_ids_and_zero_max_tokens_return_400(
    fields: dict[str, Any], param: str, message: str
) -> None:
    async with serving("abc") as client:
        response = await client.ask(**fields)
    assert response.status_code == 400
    error = response.json()["error"]
    assert error["param"] == param
    assert message in error["message"]
    assert client.script.new_requests == []


@pytest.mark.parametrize("name", ["chat_template", "add_generation_prompt"])
async def test_reserved_keys_in_chat_template_kwargs_return_400(name: str) -> None:
    async with serving("one") as client:
        response = await client.ask(chat_template_kwargs={name: "{{ 1 }}"})
        fine = await client.ask(chat_template_kwargs={"enable_thinking": True})
    assert response.status_code == 400
    assert response.json()["error"]["param"] == "chat_template_kwargs"
    assert name in response.json()["error"]["message"]
    assert fine.status_code == 200


async def test_completions_use_no_chat_template_or_reasoning_parser() -> None:
    """Also one of token ids. No space is lost, and reasoning is text like any other."""
    text, wanted = "The capital", " <think>is</think> Paris"
    for prompt in (text, encode(text)):
        async with serving(wanted) as client:
            response = await client.complete(prompt=prompt, echo=True, return_token_ids=True)
            assert client.script.prompt == len(encode(text))
        body = response.json()
        ids = [body["choices"][0][key] for key in ("prompt_token_ids", "token_ids")]
        assert ids == [encode(text), encode(wanted)]
        assert body["choices"][0]["text"] == text + wanted
        assert body["usage"]["prompt_tokens"] == len(encode(text))


async def test_usage_says_how_much_of_the_prompt_was_cached() -> None:
    prompt = list(range(10, 10 + 2 * BLOCK_TOKENS + 1))
    async with serving("x") as client:
        answers = [(await client.complete(prompt=prompt)).json() for _ in range(2)]
    details = [answer["usage"]["prompt_tokens_details"] for answer in answers]
    assert details == [{"cached_tokens": 0}, {"cached_tokens": 2 * BLOCK_TOKENS}]


async def test_a_prompt_of_unknown_tokens_is_refused_and_so_is_an_empty_one() -> None:
    async with serving("x") as client:
        for prompt, words in (
            ([1, 1 << 30], "has no token 1073741824"),
            ("", "it is empty"),
            ([[]], "it is empty"),
        ):
            response = await client.complete(prompt=prompt)
            assert response.status_code == 400
            assert response.json()["error"]["param"] == "prompt"
            assert words in response.json()["error"]["message"]


async def test_ignore_eos_emits_eos_as_text_until_max_tokens() -> None:
    async with serving("ab") as client:
        fields = {"max_tokens": 5, "ignore_eos": True}
        answer = await client.answer(stream=False, **fields)
    end = demo().vocabulary.piece(demo().vocabulary.eos[0]).decode()
    assert (answer.text, answer.finish) == ("ab" + 3 * end, "length")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_named", "fields", "window"),
    [
        (False, {"frequency_penalty": 2}, 0),
        (False, {"presence_penalty": 1.5}, 0),
        (False, {"repetition_penalty": 1.1}, 0),
        (False, {"frequency_penalty": 0}, 64),
        (False, {"repeat_penalty": 1.0, "frequency_penalty": 2}, 0),
        (False, {"repeat_penalty": 1.1, "frequency_penalty": 2}, 64),
        (False, {"frequency_penalty": 2, "repeat_last_n": 8}, 8),
        (True, {"frequency_penalty": 2}, 64),
    ],
)
async def test_openai_penalties_take_only_a_window_that_somebody_named(
    is_named, fields, window, monkeypatch
):
    changes = {"penalty_window": 64, "names_penalty_window": is_named}
    monkeypatch.setattr(demo(), "vocabulary", msgspec.structs.replace(demo().vocabulary, **changes))
    async with serving("abc") as client:
        await client.complete(prompt="go", **fields)
        await client.ask(**fields)
        await client.post("/v1/responses", model="sums", input="go", **fields)
        if "repetition_penalty" not in fields:
            await client.post("/api/generate", model="sums", prompt="go", options=fields)
    assert {request.sampling.penalty_window for request in client.script.new_requests} == {window}


async def test_choices_of_neighboring_seeds_are_independent_and_repeatable():
    async with serving("abc") as client:
        for seed in (1, 2, 3, 1):
            await client.ask(seed=seed, n=3)
    seeds = [request.sampling.seed for request in client.script.new_requests]
    assert len(set(seeds[:9])) == 9
    assert set(seeds[9:]) == set(seeds[:3])


async def test_choices_differ_if_the_seed_comes_from_a_modelfile(monkeypatch):
    vocabulary = msgspec.structs.replace(demo().vocabulary, defaults=RequestDefaults(seed=7))
    monkeypatch.setattr(demo(), "vocabulary", vocabulary)
    async with serving("abc") as client:
        await client.ask(n=3)
    seeds = {request.sampling.seed for request in client.script.new_requests}
    assert len(seeds) == 3
    assert 7 in seeds


USER = {"role": "user", "content": "go"}
ROUTES = {
    "/v1/chat/completions": {"messages": [USER]},
    "/v1/completions": {"prompt": "go"},
    "/v1/responses": {"input": [USER]},
    "/v1/messages": {"messages": [USER], "max_tokens": 99},
    "/api/chat": {"messages": [USER]},
    "/api/generate": {"prompt": "go"},
}


@pytest.mark.slow
@pytest.mark.parametrize("path", ROUTES)
async def test_streams_survive_a_reader_that_cuts_at_unicode_line_ends(path):
    async with serving("a\u2028b\u2029c\x85d") as client:
        response = await client.post(path, model="sums", stream=True, **ROUTES[path])
    lines = response.text.splitlines()
    assert lines == response.text.split("\n")[:-1]
    assert all(escape in response.text for escape in (r"\u2028", r"\u2029", r"\u0085"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "content", [{}, {"content": None}, {"content": []}, {"content": [{"type": "text"}]}]
)
@pytest.mark.parametrize("path", [path for path in ROUTES if "prompt" not in ROUTES[path]])
async def test_a_users_message_without_content_is_refused(path, content):
    field = "input" if "input" in ROUTES[path] else "messages"
    body = ROUTES[path] | {field: [{"role": "user", **content}]}
    async with serving("abc") as client:
        response = await client.post(path, model="sums", **body)
    assert response.status_code == 400
    assert f"{field}[0].content" in response.text


@pytest.mark.slow
@pytest.mark.parametrize("path", ROUTES)
async def test_fields_of_transformers_and_llama_cpp_are_honored_or_refused(path):
    is_openai = path in ("/v1/chat/completions", "/v1/completions", "/v1/responses")
    async with serving("one two three") as client:
        for name in ("max_new_tokens", "min_new_tokens", "n_probs"):
            response = await client.post(path, model="sums", **ROUTES[path], **{name: 2})
            if is_openai and name != "n_probs":
                assert response.status_code == 200
            else:
                assert (response.status_code, name in response.text) == (400, True)
            if is_openai and name == "max_new_tokens":
                usage = response.json()["usage"]
                assert usage.get("completion_tokens", usage.get("output_tokens")) == 2
    minimums = [request.sampling.min_length > 0 for request in client.script.new_requests]
    assert minimums == ([False, True] if is_openai else [])


async def test_input_tokens_counts_the_prompt_of_a_response_with_its_history():
    async with serving("abc") as client:
        first = await client.post("/v1/responses", model="sums", input="go")
        body = {"input": "on", "instructions": "Add.", "previous_response_id": first.json()["id"]}
        counted = await client.post("/v1/responses/input_tokens", model="sums", **body)
        assert len(client.script.new_requests) == 1
        second = await client.post("/v1/responses", model="sums", **body)
    num_tokens = second.json()["usage"]["input_tokens"]
    assert counted.json() == {"object": "response.input_tokens", "input_tokens": num_tokens}


@pytest.mark.parametrize("skips", [True, False])
async def test_skip_special_tokens_keeps_control_tokens_out_of_the_text(skips):
    vocabulary = demo().vocabulary
    control = next(token for token in vocabulary.control if token not in vocabulary.eos)
    text = f"one{vocabulary.piece(control).decode()}two"
    async with serving(text) as client:
        answer = await client.answer(stream=True, skip_special_tokens=skips)
    assert answer.text == ("onetwo" if skips else text)


@pytest.mark.parametrize(
    ("path", "prompt"),
    [
        ("/v1/chat/completions", {"messages": [{"role": "user", "content": "go"}]}),
        ("/v1/completions", {"prompt": "go"}),
    ],
)
async def test_continuous_usage_counts_the_tokens_up_to_each_event(path, prompt):
    options = {"include_usage": True, "continuous_usage_stats": True}
    async with serving("12345678") as client:
        response = await client.post(path, stream=True, stream_options=options, **prompt)
    lines = (line for line in response.text.splitlines() if line.startswith("data: {"))
    *events, last = (msgspec.json.decode(line.removeprefix("data: ")) for line in lines)
    text = ""
    for event in events:
        [choice] = event["choices"]
        text += choice.get("text") or choice.get("delta", {}).get("content", "")
        assert event["usage"]["prompt_tokens"] == last["usage"]["prompt_tokens"]
        assert 0 <= event["usage"]["completion_tokens"] - len(encode(text)) <= (text == "12345678")
    assert events[-1]["usage"]["total_tokens"] == last["usage"]["total_tokens"]
