"""Fields that are sent to the wrong API."""

import json
from unittest.mock import AsyncMock, Mock

import pytest

from pxd.api.dialects import (
    chat_completions,
    completions,
    embeddings,
    messages,
    ollama,
    rerank,
    responses,
)
from pxd.api.parsing.foreign_fields import CONTAINERS, FOREIGN_FIELDS
from pxd.api.parsing.unsupported_fields import HARMLESS_VALUES, UNSUPPORTED_IF_SET
from pxd.chat.tokenization.tokenizer import PromptTooLong
from pxd.serving.requests.generation import InvalidRequest
from pxd.serving.requests.inputs.encode_prompt import encode_prompt

CHAT = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "hi"}]
APIS = {
    "chat": (chat_completions, {"messages": CHAT}),
    "completions": (completions, {"prompt": "hi"}),
    "responses": (responses.ResponsesParser(), {"input": "hi"}),
    "messages": (messages, {"messages": CHAT, "max_tokens": 5}),
}


def parse(api, fields):
    dialect, body = APIS[api]
    return dialect.parse_request(json.dumps(body | fields).encode())[0]


@pytest.mark.parametrize(
    ("api", "fields", "param"),
    [
        ("chat", {"system": "Answer in German."}, "system"),
        ("chat", {"stop_sequences": ["3"], "stop": ["4"]}, "stop_sequences"),
        ("chat", {"max_output_tokens": 1}, "max_output_tokens"),
        ("chat", {"extra_body": {"cache_salt": "secret"}}, "extra_body.cache_salt"),
        ("chat", {"extra_body": {"tool_choice": "none"}}, "extra_body.tool_choice"),
        ("chat", {"options": {"repeat_penalty": 1}}, "options.repeat_penalty"),
        ("chat", {"extra_body": {"options": {"temperature": 0}}}, "extra_body.options.temperature"),
        ("chat", {"options": {"temperature": 0}}, "options.temperature"),
        ("chat", {"text": {"format": {"type": "json_object"}}}, "text.format"),
        ("chat", {"format": "json"}, "format"),
        ("chat", {"prompt_logprobs": 0}, "prompt_logprobs"),
        ("chat", {"return_token_ids": True}, "return_token_ids"),
        ("chat", {"return_tokens_as_token_ids": True}, "return_tokens_as_token_ids"),
        ("chat", {"mm_processor_kwargs": {"max_pixels": 99}}, "mm_processor_kwargs"),
        ("completions", {"logprob_token_ids": [5]}, "logprob_token_ids"),
        ("messages", {"skip_special_tokens": True}, "skip_special_tokens"),
        ("chat", {"repeat_penalty": 1.1, "repetition_penalty": 1.2}, "repeat_penalty"),
        ("completions", {"max_completion_tokens": 5}, "max_completion_tokens"),
        ("completions", {"messages": CHAT}, "messages"),
        ("responses", {"n": 2}, "n"),
        ("responses", {"system": "Be brief."}, "system"),
        ("messages", {"stop": "3"}, "stop"),
        ("messages", {"seed": 0}, "seed"),
        ("messages", {"presence_penalty": 1.5}, "presence_penalty"),
        ("messages", {"parallel_tool_calls": False}, "parallel_tool_calls"),
    ],
)
def test_field_of_another_api_is_refused_by_name(api, fields, param):
    with pytest.raises(InvalidRequest, match=f"^{param}: ") as error:
        parse(api, fields)
    assert error.value.param == param


@pytest.mark.parametrize(
    ("api", "own", "other"),
    [
        ("chat", {}, {"system": "Be brief.", "stop_sequences": [], "extra_body": {}, "text": "a"}),
        ("chat", {"stop": "3"}, {"stop_sequences": ["3"], "options": {"num_ctx": 4096}}),
        ("chat", {"max_completion_tokens": 5}, {"max_output_tokens": 5, "max_tokens": 5}),
        ("chat", {"top_k": 5}, {"extra_body": {"top_k": 5, "user": "anna", "unknown": 1}}),
        ("chat", {}, {"extra_body": {"options": {"num_ctx": 8192}, "tool_choice": "auto"}}),
        ("responses", {"instructions": "Be brief."}, {"system": "Be brief.", "n": 1}),
        ("messages", {}, {"max_completion_tokens": 5, "seed": None, "frequency_penalty": 0}),
    ],
)
def test_equal_and_neutral_values_change_nothing(api, own, other):
    assert parse(api, own | other) == parse(api, own)


def test_every_field_of_an_api_is_classified_for_the_others():
    types = (
        chat_completions.ChatRequest,
        completions.CompletionRequest,
        responses.ResponsesRequest,
        messages.MessagesRequest,
    )
    of_ollama = (ollama.OllamaChatRequest, ollama.OllamaGenerateRequest, ollama.OllamaOptions)
    names = {name for kind in (*types, *of_ollama) for name in kind.__struct_fields__}
    shared = set.intersection(*(set(kind.__struct_fields__) for kind in types))
    listed = {*FOREIGN_FIELDS, *CONTAINERS, *HARMLESS_VALUES, *UNSUPPORTED_IF_SET}
    changes_no_output = {
        *("include", "max_tool_calls", "metadata", "priority", "prompt_cache_key", "session_id"),
        *("safety_identifier", "store", "stream_options", "timeout", "user"),
    }
    assert names - shared - listed == changes_no_output


@pytest.mark.parametrize(
    ("dialect", "body", "fields"),
    [
        (embeddings, {"input": "a"}, {"embed_dtype": "float16", "endianness": "big"}),
        (embeddings, {"input": "a"}, {"use_activation": False, "add_special_tokens": False}),
        (rerank, {"query": "a", "documents": []}, {"instruction": "b", "max_tokens_per_query": 5}),
    ],
)
def test_vllms_pooling_fields_are_refused_by_name(dialect, body, fields):
    for name, value in fields.items():
        with pytest.raises(InvalidRequest, match=f"^{name}: "):
            dialect.parse_request(json.dumps(body | {name: value}).encode())


async def test_a_completion_without_special_tokens_is_tokenized_without_them():
    generation = parse("completions", {"add_special_tokens": False}).generation
    tokenizer = Mock(to_tokens=AsyncMock(return_value=[5, 6]))
    encoded, _ = await encode_prompt(tokenizer, Mock(), generation, "", "hi", 8)
    assert (encoded.tokens, tokenizer.to_tokens.call_args.args[0].add_special) == ([5, 6], False)
    with pytest.raises(PromptTooLong):
        await encode_prompt(tokenizer, Mock(), generation, "", "hi", 1)
