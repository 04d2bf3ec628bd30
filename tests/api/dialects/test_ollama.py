"""Ollama's API as its own client sees it."""

import ollama
import pytest

from pxd.serving.requests.generation import Constraint, Delta, Message
from tests.api.fakes import LiveServer


@pytest.mark.parametrize("stream", [False, True])
def test_generate_returns_text_and_ends_with_done_reason(server: LiveServer, stream: bool) -> None:
    client = ollama.Client(server.url)
    answer = client.generate("demo", "one two", system="Be brief.", stream=stream)
    parts = list(answer) if stream else [answer]
    assert "".join(part.response for part in parts) == "one two"
    assert [part.done for part in parts] == [*[False] * (len(parts) - 1), True]
    assert parts[-1].done_reason == "stop"
    assert parts[-1].eval_duration > 0
    [(_, prompt, _)] = server.daemon.ingress.calls
    assert prompt == (Message("system", "Be brief."), Message("user", "one two"))


def test_options_raw_and_format_map_to_generation_fields(server: LiveServer) -> None:
    options = {"temperature": 0, "num_predict": 7, "num_ctx": 9, "seed": 3, "stop": ["x"]}
    client = ollama.Client(server.url)
    client.generate("demo", "one", raw=True, format="json", options=options)
    [(_, prompt, generation)] = server.daemon.ingress.calls
    assert prompt == "one"
    assert (generation.sampling.temperature, generation.max_tokens, generation.seed) == (0, 7, 3)
    assert generation.stop == ("x",)
    assert generation.constraint == Constraint("json_schema", '{"type":"object"}')


@pytest.mark.parametrize(("option", "value"), [("typical_p", 0.5), ("top_p", 2)])
def test_unsupported_or_out_of_range_option_is_refused_by_name(
    server: LiveServer, option: str, value: float
) -> None:
    with pytest.raises(ollama.ResponseError, match=f"options.{option}"):
        ollama.Client(server.url).generate("demo", "one", options={option: value})


def test_options_that_ollama_has_dropped_are_ignored(server: LiveServer) -> None:
    options = {"mirostat": 2, "penalize_newline": False, "tfs_z": 2}
    assert ollama.Client(server.url).generate("demo", "one", options=options).done


def test_empty_prompt_or_messages_only_loads_the_model(server: LiveServer) -> None:
    client = ollama.Client(server.url)
    assert client.generate("demo", keep_alive=-1).done_reason == "load"
    assert [part.done for part in client.chat("demo", messages=[], stream=True)] == [True]
    with pytest.raises(ollama.ResponseError, match="not served"):
        client.generate("other")


def test_the_line_with_done_follows_all_text(server: LiveServer) -> None:
    server.daemon.ingress.scripts.append([Delta("a", 1), Delta("b", 1, "length")])
    messages = [{"role": "user", "content": "one"}]
    parts = list(ollama.Client(server.url).chat("demo", messages=messages, stream=True))
    lines = [(part.message.content, part.done, part.done_reason) for part in parts]
    assert lines == [("a", False, None), ("b", False, None), ("", True, "length")]


def test_list_ps_and_show_report_the_served_model(server: LiveServer) -> None:
    client = ollama.Client(server.url)
    assert [model.model for model in client.list().models] == ["demo:latest"]
    assert [model.model for model in client.ps().models] == ["demo:latest"]
    assert client.show("demo").modelinfo["pxd.context_length"] == 2048
    with pytest.raises(ollama.ResponseError, match="there is no model"):
        client.show("other")
