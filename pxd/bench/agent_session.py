"""Writes a coding agent's session, from the source of Python's standard library.

The history has the script's answers instead of the model's, so all servers get the same prompts.
Tool calls and their results are plain text, as in Aider and Cline: every template takes those.
"""

import ast
import random
import re
import sysconfig
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Literal, NamedTuple

FIRST_TOKENS, MAX_ROUNDS, MIN_ROUNDS = 30_000, 4, 2
READ_TOKENS, TOOL_TOKENS, EDIT_TOKENS, OUTPUT_TOKENS = 1300, 875, 450, 214
"""What the three turns of a round add, and what each writes. A real agent's median turn adds 875
tokens and writes 214 (TraceLab, arXiv 2606.30560)."""
ROUND_TOKENS = READ_TOKENS + TOOL_TOKENS + EDIT_TOKENS + 3 * OUTPUT_TOKENS
USABLE = 0.88
"""The share of a context that is planned with, since token counts are estimates."""
SYSTEM = "You are a coding agent. You read files, run commands and edit code as the user asks."

Kind = Literal["first", "read", "tool", "edit"]


class Turn(NamedTuple):
    """The user's `message`, and the `answer` that later turns have in their history."""

    kind: Kind
    message: str
    answer: str
    output_tokens: int


class _Function(NamedTuple):
    file: str
    name: str
    argument: str
    purpose: str
    code: str
    """Without the docstring, so that a model cannot copy its descriptions."""


def _functions() -> Iterator[_Function]:
    """Documented functions with an argument, endlessly and always in the same order."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    for seed in count():
        for file in random.Random(seed).sample(files, len(files)):
            text = file.read_text(encoding="utf-8")
            lines = text.split("\n")
            for node in ast.parse(text).body:
                if not (isinstance(node, ast.FunctionDef) and node.args.args and node.body[1:]):
                    continue
                if purpose := " ".join((ast.get_docstring(node) or "").split()[:30]):
                    doc = node.body[0]
                    kept = lines[node.lineno - 1 : doc.lineno - 1]
                    kept += lines[doc.end_lineno : node.end_lineno]
                    code = "\n".join(filter(str.strip, kept))
                    yield _Function(file.name, node.name, node.args.args[0].arg, purpose, code)


def write_session(context: int, chars_per_token: float) -> list[Turn]:
    """A session that fits `context` tokens. To shrink, it first drops rounds and shortens its first
    prompt, and then shortens its turns."""
    usable = USABLE * context
    rounds = max(MIN_ROUNDS, min(MAX_ROUNDS, int(usable / 2 / ROUND_TOKENS)))
    scale = min(1.0, 0.75 * usable / (rounds * ROUND_TOKENS))
    first = min(FIRST_TOKENS, usable - scale * rounds * ROUND_TOKENS)
    functions = _functions()
    files = _code(_take(functions, first * chars_per_token))
    turns = [Turn("first", f"This is the project:\n{files}\nAre you ready?", "Yes.", 1)]
    for _ in range(rounds):
        turns += _round(functions, scale * chars_per_token, round(scale * OUTPUT_TOKENS))
    return turns


def _round(functions: Iterator[_Function], chars: float, output: int) -> list[Turn]:
    """`chars` is the number of characters for each token of a turn's full size."""
    written = OUTPUT_TOKENS * chars
    # A little longer than an answer may be, so that the answer has its full length.
    fitting = (each for each in functions if 1.1 * written < len(each.code) < 1.4 * written + 40)
    edited, new = next(fitting), next(fitting)
    others = _take(functions, READ_TOKENS * chars - len(edited.code))
    file = [*others[: len(others) // 2], edited, *others[len(others) // 2 :]]
    described = "\n".join(f"- `{each.name}`: {each.purpose}" for each in file)[: int(written)]
    read = f"$ cat {edited.file}\n{_code(file)}\nExplain in detail what each function does."

    def grep(tokens: int) -> str:
        hits = (
            f"{each.file}: {line.strip()}"
            for each in functions
            for line in each.code.split("\n")
            if " if " in line
        )
        text = "$ grep -r ' if ' ."
        # The request that follows, and the answer's excess, take the rest.
        while len(text) < 0.9 * tokens * chars - 300:
            text += f"\n{next(hits)}"
        return text

    tool = (
        f"{grep(TOOL_TOKENS)}\n\nWrite a new function `{new.name}` for {new.file}, with thorough "
        f"error handling. Its purpose: {new.purpose}"
    )
    old, renamed = edited.argument, f"given_{edited.argument}"
    edit = (
        f"{grep(EDIT_TOKENS)}\n\nEdit the function `{edited.name}` of {edited.file} above: rename "
        f"`{old}` to `{renamed}`, and change nothing else. Answer only with the whole function."
    )
    changed = edited._replace(code=re.sub(rf"(?<![\w.]){old}\b", renamed, edited.code))
    return [
        Turn("read", read, described, output),
        Turn("tool", tool, _code([new]), output),
        Turn("edit", edit, _code([changed]), output),
    ]


def _take(functions: Iterator[_Function], chars: float) -> list[_Function]:
    """The next functions that have almost `chars` characters together."""
    taken = []
    while chars > 150:
        if len((function := next(functions)).code) < chars:
            taken.append(function)
            chars -= len(function.code) + 2
    return taken


def _code(functions: list[_Function]) -> str:
    return "```python\n" + "\n\n".join(each.code for each in functions) + "\n```"
