"""Finds a model's chat templates, in all the files that may hold them."""

import json
from pathlib import Path
from typing import Any

from pxd.models.config import read_json, read_text
from pxd.models.errors import ModelError

DEFAULT_TEMPLATE = "default"
TOOL_USE = "tool_use"
TEMPLATE_FILE = "chat_template.jinja"
NAMED_TEMPLATES_GLOB = "additional_chat_templates/*.jinja"
TOKENIZER_CONFIG = "tokenizer_config.json"
PROCESSOR_TEMPLATE = "chat_template.json"

_CONFIGS = (
    "preprocessor_config.json",
    "processor_config.json",
    PROCESSOR_TEMPLATE,
    TOKENIZER_CONFIG,
)
"""A later one overrides an earlier one. transformers' tokenizers read only the last."""


def read_templates(directory: Path, *, for_images: bool = False) -> dict[str, str]:
    """Return the Jinja templates by name, with a `DEFAULT_TEMPLATE` if there are any. Raises
    `ModelError`.

    `for_images` prefers the processor's, as transformers does: the tokenizer's may know only text.
    """
    templates: dict[str, str] = {}
    lowest_priority_first = _CONFIGS[::-1] if for_images else _CONFIGS
    for name in lowest_priority_first:
        path = directory / name
        if path.is_file():
            templates |= _parse_template_setting(path, read_json(path).get("chat_template"))
    # Jinja files override the templates in JSON files.
    for path in (*sorted(directory.glob(NAMED_TEMPLATES_GLOB)), *directory.glob(TEMPLATE_FILE)):
        if text := read_text(path).replace("\r\n", "\n"):
            templates[DEFAULT_TEMPLATE if path.parent == directory else path.stem] = text
    if templates and DEFAULT_TEMPLATE not in templates:
        if len(templates) > 1 and TOOL_USE not in templates:
            raise ModelError(
                f"{directory} has the chat templates {', '.join(sorted(templates))[:200]}, but "
                f"none called {DEFAULT_TEMPLATE}: save the one for chats as {TEMPLATE_FILE} there"
            )
        templates[DEFAULT_TEMPLATE] = templates.get(TOOL_USE) or next(iter(templates.values()))
    return templates


def write_templates(directory: Path, templates: dict[str, str]) -> None:
    """Write `templates` to tokenizer_config.json, and delete the Jinja files that would override
    them. Does nothing if `templates` is empty. Raises `ModelError` and `OSError`."""
    if not templates or templates == read_templates(directory):
        return
    for path in (*directory.glob(NAMED_TEMPLATES_GLOB), *directory.glob(TEMPLATE_FILE)):
        path.unlink()
    path = directory / TOKENIZER_CONFIG
    named = [{"name": name, "template": text} for name, text in templates.items()]
    value = templates[DEFAULT_TEMPLATE] if templates.keys() == {DEFAULT_TEMPLATE} else named
    settings = read_json(path) if path.is_file() else {}
    path.write_text(json.dumps(settings | {"chat_template": value}, indent=2))


def _parse_template_setting(path: Path, value: Any) -> dict[str, str]:
    """Normalize a `chat_template` setting: one text, a dict, or a list of names and templates."""
    if isinstance(value, list) and all(isinstance(entry, dict) for entry in value):
        value = {str(entry.get("name")): entry.get("template") for entry in value}
    named = value if isinstance(value, dict) else {DEFAULT_TEMPLATE: value or ""}
    if not all(isinstance(text, str) for text in named.values()):
        raise ModelError(f"{path} is damaged: its chat_template is not a string")
    return {name: text for name, text in named.items() if text}
