"""The completions that a client needs to finish its task."""

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any

FILE = "Create the file {path} that contains only the word {word}"
PERSON = "Describe a person called {name} who is {age} years old"

_TASK = re.compile(
    FILE.format(path=r"(?P<path>\S+)", word=r"(?P<word>\w+)")
    + "|"
    + PERSON.format(name=r"(?P<name>\w+)", age=r"(?P<age>\d+)")
)


def completion_for(prompt: str) -> str:
    """`prompt` is written with the template of Qwen3.6."""
    tasks = [*_TASK.finditer(prompt)]
    if not tasks:
        return "I know of no task."
    task = tasks[-1]
    if "<tool_response>" in prompt[task.end() :]:
        return "Done."
    path, word = task["path"], task["word"]
    if path:
        # What aider reads a file from.
        return call_tool(prompt, _writing(path, word)) or f"{path}\n```\n{word}\n```"
    person = {"name": task["name"], "age": int(task["age"])}
    return call_tool(prompt, [person]) or json.dumps(person)


def _writing(path: str, word: str) -> Iterator[dict[str, Any]]:
    """What the tools of different agents take to write a file, or else to run a command."""
    for name in ("path", "file_path", "filePath"):
        yield {name: path, "content": word}
    for name in ("cmd", "command"):
        yield {name: f"printf {word} > {path}"}


def call_tool(prompt: str, choices: Iterable[dict[str, Any]]) -> str:
    """Call the first tool that takes one of these arguments and needs no others."""
    offered = re.search(r"<tools>\n(.*?)\n</tools>", prompt, re.DOTALL)
    tools = [json.loads(line)["function"] for line in offered[1].split("\n")] if offered else []
    for arguments in choices:
        for tool in tools:
            schema = tool.get("parameters", {})
            if (
                set(schema.get("required", ()))
                <= arguments.keys()
                <= set(schema.get("properties", ()))
            ):
                return _format_call(tool["name"], arguments)
    return ""


def _format_call(name: str, arguments: dict[str, Any]) -> str:
    parameters = (f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in arguments.items())
    return f"<tool_call>\n<function={name}>\n{''.join(parameters)}</function>\n</tool_call>"
