"""A command that a message advises must be safe to paste into a shell."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
OPEN_COMMAND = re.compile(
    r"(?:`|^|&& )pxd (?:forget|logs|pin|plan|pull|resume|rm|run|set|stop|unpin) (?:[^`]* )?$"
)
"""Matches text that ends where a command takes another word."""
NAME = re.compile(r"name|model|source|path|machine|asked|absent|better|partial|\.id\b")


def find_unquoted(source):
    """Yield the f-strings' fields that put a name or a path into a command as it is."""
    for node in ast.walk(ast.parse(source)) if "pxd " in source else ():
        if not isinstance(node, ast.JoinedStr):
            continue
        before = ""
        for part in node.values:
            if isinstance(part, ast.Constant):
                before += part.value
                continue
            field = ast.unparse(part.value)
            if OPEN_COMMAND.search(before) and NAME.search(field) and "shlex." not in field:
                yield part.value
            before += "WORD"


@pytest.mark.slow
def test_names_in_advised_commands_are_quoted():
    assert len([*find_unquoted('f"`pxd set {model} --unalias {name}` for {name}"')]) == 2
    unquoted = [
        f"{path.relative_to(ROOT)}:{field.lineno} needs shlex.quote({ast.unparse(field)})"
        for path in (ROOT / "pxd").rglob("*.py")
        for field in find_unquoted(path.read_text())
    ]
    assert unquoted == []
