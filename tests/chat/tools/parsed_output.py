"""Splits a model's output into text and tool calls."""

import json

from pxd.chat.output_parser import OutputParser
from pxd.serving.requests.generation import Tool
from tests.chat.made_up_templates import format_of

TYPES = {"city": "string", "days": "integer", "zip": "string", "text": "string"}
SCHEMA = {"type": "object", "properties": {name: {"type": kind} for name, kind in TYPES.items()}}
TOOLS = [Tool("get_weather", parameters=SCHEMA), Tool("get_time")]


def divide(key: str, pieces: list[str], tools: list[Tool] = TOOLS) -> tuple[str, list]:
    calls = OutputParser(format_of(key), tools)
    parts = [*(calls.add(piece) for piece in pieces), calls.finish()]
    deltas = [delta for part in parts for delta in part.calls]
    assert [delta.index for delta in deltas] == list(range(len(deltas)))
    assert all(delta.id for delta in deltas)
    found = [(delta.name, json.loads(delta.arguments)) for delta in deltas]
    return "".join(part.content for part in parts), found
