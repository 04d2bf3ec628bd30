"""A model chats with its template, in whichever file that is."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from pxd.chat.conversation import Message, Tool
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.models import DEMO_DIRECTORY
from pxd.models.errors import ModelError
from pxd.models.template_files import read_templates, write_templates

SETTINGS = json.loads((DEMO_DIRECTORY / "tokenizer_config.json").read_text())
TEMPLATE = SETTINGS.pop("chat_template")
WITH_TOOLS = "{% for tool in tools or [] %}{{ tool.function.name }}{% endfor %}" + TEMPLATE
NAMED = [{"name": "rag", "template": "x"}, {"name": "default", "template": TEMPLATE}]
CHAT = [Message("user", "What is 17 + 25?")]


def demo_with(directory: Path, files: dict[str, Any]) -> Path:
    shutil.copytree(DEMO_DIRECTORY, directory)
    for name, value in ({"tokenizer_config.json": None} | files).items():
        own = SETTINGS if name == "tokenizer_config.json" else {}
        (directory / name).parent.mkdir(exist_ok=True)
        is_json = name.endswith(".json")
        (directory / name).write_text(
            json.dumps(own | {"chat_template": value}) if is_json else value
        )
    return directory


@pytest.mark.slow
@pytest.mark.parametrize(
    "files",
    [
        {"chat_template.json": TEMPLATE},
        {"chat_template.json": NAMED},
        {"processor_config.json": TEMPLATE},
        {"tokenizer_config.json": NAMED},
        {"tokenizer_config.json": TEMPLATE, "chat_template.json": "old"},
        {"tokenizer_config.json": "old", "chat_template.jinja": TEMPLATE},
        {"tokenizer_config.json": TEMPLATE, "additional_chat_templates/rag.jinja": "x"},
        {"additional_chat_templates/chat.jinja": TEMPLATE},
    ],
    ids=" ".join,
)
def test_encode_chat_is_the_same_whichever_file_holds_the_template(
    tmp_path: Path, files: Any
) -> None:
    expected = ChatTokenizer.load(DEMO_DIRECTORY).encode_chat(CHAT)
    assert ChatTokenizer.load(demo_with(tmp_path / "a", files)).encode_chat(CHAT) == expected


def test_the_template_for_tools_is_used_and_copied(tmp_path: Path) -> None:
    files = {"chat_template.json": TEMPLATE, "additional_chat_templates/tool_use.jinja": WITH_TOOLS}
    templates = read_templates(demo_with(tmp_path / "a", files))
    copy = demo_with(tmp_path / "b", {"chat_template.jinja": "old"})
    write_templates(copy, templates)
    chat = ChatTokenizer.load(copy)
    with_tools = chat.encode_chat(CHAT, tools=[Tool("cold")])
    assert with_tools == chat.encode_text("cold") + chat.encode_chat(CHAT)


@pytest.mark.parametrize(
    ("value", "words"),
    [({"a": "x", "b": "y"}, "a, b, but none called default"), (7, "not a string")],
)
def test_unusable_chat_template_raises_instead_of_falling_back(
    tmp_path: Path, value: Any, words: str
) -> None:
    with pytest.raises(ModelError, match=words):
        ChatTokenizer.load(demo_with(tmp_path / "a", {"chat_template.json": value}))
