"""/tokenize, /detokenize and /apply-template on a real daemon, beside transformers."""

import json
from collections.abc import Iterator
from typing import Any

import httpx
import pytest
from transformers import AutoTokenizer

from pxd.bounds import MAX_CONTEXT
from pxd.models import DEMO_DIRECTORY
from tests.e2e.daemons import DEADLINE_S, Daemon

TEXT = " What is 17 + 25?\n Grüße 🙂"
CHAT = [{"role": "user", "content": "What is 8 + 9?"}]
ANSWERED = [*CHAT, {"role": "assistant", "content": "17"}]


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    daemon = Daemon(tmp_path_factory.mktemp("tokenize"), "node", pins_demo=False)
    try:
        yield daemon
        assert not daemon.status()["models"], "no model was loaded"
    finally:
        daemon.end()


@pytest.fixture(scope="module")
def reference() -> Any:
    return AutoTokenizer.from_pretrained(DEMO_DIRECTORY)


def post(daemon: Daemon, path: str, key: str = "none", **body: object) -> dict[str, Any]:
    headers = {"x-api-key": key}
    return httpx.post(daemon.url + path, json=body, headers=headers, timeout=DEADLINE_S).json()


def test_vllms_clients_get_tokens_names_and_the_text_back(daemon: Daemon, reference: Any) -> None:
    tokens = reference.encode(TEXT)
    response = post(daemon, "/tokenize", model="demo", prompt=TEXT, return_token_strs=True)
    listed = httpx.get(f"{daemon.url}/v1/models/demo", timeout=DEADLINE_S).json()
    assert response == {
        "count": len(tokens),
        "max_model_len": listed["max_model_len"],
        "tokens": tokens,
        "token_strs": reference.convert_ids_to_tokens(tokens),
    }
    assert post(daemon, "/detokenize", tokens=tokens)["prompt"] == reference.decode(tokens)


def test_llama_servers_clients_get_pieces_that_add_up_to_the_text(daemon: Daemon) -> None:
    entries = post(daemon, "/tokenize", content=TEXT, with_pieces=True)["tokens"]
    pieces = [entry["piece"] for entry in entries]
    assert any(isinstance(piece, list) for piece in pieces)
    data = (piece.encode() if isinstance(piece, str) else bytes(piece) for piece in pieces)
    assert b"".join(data).decode() == TEXT
    tokens = [entry["id"] for entry in entries]
    assert post(daemon, "/detokenize", tokens=tokens)["content"] == TEXT
    assert post(daemon, "/tokenize", content=[5, TEXT])["tokens"] == [5, *tokens]
    assert post(daemon, "/tokenize", content="")["tokens"] == []


def test_special_tokens_are_parsed_and_printed_unless_a_flag_says_otherwise(
    daemon: Daemon, reference: Any
) -> None:
    eos, eos_id = reference.eos_token, reference.eos_token_id
    assert post(daemon, "/tokenize", content=eos)["tokens"] == [eos_id]
    plain = post(daemon, "/tokenize", content=eos, parse_special=False)["tokens"]
    assert (eos_id in plain, reference.decode(plain)) == (False, eos)
    assert post(daemon, "/detokenize", tokens=[eos_id])["content"] == eos
    assert not post(daemon, "/detokenize", tokens=[eos_id], skip_special_tokens=True)["prompt"]


@pytest.mark.parametrize(
    ("messages", "flags", "expected_flags"),
    [
        (CHAT, {}, {"add_generation_prompt": True}),
        (CHAT, {"add_generation_prompt": False}, {}),
        (ANSWERED, {}, {"continue_final_message": True}),
        (ANSWERED, {"continue_final_message": True}, {"continue_final_message": True}),
        (ANSWERED, {"add_generation_prompt": True}, {"add_generation_prompt": True}),
        (ANSWERED, {"add_generation_prompt": False, "continue_final_message": False}, {}),
    ],
)
def test_chat_is_rendered_as_transformers_renders_it(
    daemon: Daemon, reference: Any, messages: list, flags: dict, expected_flags: dict
) -> None:
    text = reference.apply_chat_template(messages, tokenize=False, **expected_flags)
    assert post(daemon, "/apply-template", messages=messages, **flags) == {"prompt": text}
    tokens = post(daemon, "/tokenize", messages=messages, **flags)["tokens"]
    assert tokens == reference.encode(text, add_special_tokens=False)


@pytest.mark.parametrize(
    ("path", "body", "param"),
    [
        ("/tokenize", {}, "prompt"),
        ("/tokenize", {"prompt": "a", "content": "b"}, "content"),
        ("/tokenize", {"prompt": "a", "model": "absent"}, "model"),
        ("/tokenize", {"prompt": "7" * (MAX_CONTEXT + 1)}, "prompt"),
        ("/tokenize", {"content": [10**6]}, "content"),
        ("/tokenize", {"messages": CHAT, "add_special_tokens": True}, "add_special_tokens"),
        ("/tokenize", {"messages": CHAT, "chat_template": "{{ 1 }}"}, "chat_template"),
        ("/apply-template", {"messages": []}, "messages"),
        ("/detokenize", {"tokens": [10**6]}, "tokens"),
        ("/detokenize", {"tokens": [-1]}, "tokens[0]"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_what_cannot_be_honored_is_refused_by_name(
    daemon: Daemon, path: str, body: dict, param: str
) -> None:
    assert post(daemon, path, **body)["error"]["param"] == param


def test_key_is_served_only_for_the_models_that_it_may_use(daemon: Daemon) -> None:
    created = daemon.pxd("key", "create", "guest", "--no-load", "--json")
    key = json.loads(created.stdout)["key"]
    bodies = {
        "/tokenize": {"prompt": "a"},
        "/detokenize": {"tokens": [5]},
        "/apply-template": {"messages": CHAT},
    }
    for path, body in bodies.items():
        assert post(daemon, path, key, model="demo", **body)["error"]["code"] == "load_not_allowed"
    created = daemon.pxd("key", "create", "student", "--models", "demo", "--json")
    key = json.loads(created.stdout)["key"]
    for path, body in bodies.items():
        assert "error" not in post(daemon, path, key, **body)
        assert (
            post(daemon, path, key, model="other", **body)["error"]["code"] == "model_not_allowed"
        )
