"""Splits a model's output into text and tool calls."""

import json

from pxd.chat.tools.tool_calls import ToolCallParser
from pxd.serving.requests.generation import Tool
from tests.chat.made_up_templates import format_of

TYPES = {"city": "string", "days": "integer", "zip": "string", "text": "string"}
SCHEMA = {"type": "object", "properties": {name: {"type": kind} for name, kind in TYPES.items()}}
TOOLS = [Tool("get_weather", parameters=SCHEMA), Tool("get_time")]


def divide(key: str, pieces: list[str], tools: list[Tool] = TOOLS) -> tuple[str, list]:
    calls = ToolCallParser(format_of(key), tools)
    parts = [*(calls.add(piece) for piece in pieces), calls.finish()]
    deltas = [delta for _, found in parts for delta in found]
    assert [delta.index for delta in deltas] == list(range(len(deltas)))
    assert all(delta.id for delta in deltas)
    found = [(delta.name, json.loads(delta.arguments)) for delta in deltas]
    return "".join(said for said, _ in parts), found
