"""Writes a coding agent's session, from the source of Python's standard library.

The history has the script's answers instead of the model's, so all servers get the same prompts.
Tool calls and their results are plain text, as in Aider and Cline: every template takes those.

A session is one long first prompt, followed by rounds of three turns: explain a file ("read"),
write a function after some grep output ("tool"), and rewrite a function with one name changed
("edit"). Sizes are planned in tokens, and converted to characters by an estimated ratio.
"""

import ast
import random
import re
import sysconfig
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Literal, NamedTuple

FIRST_PROMPT_TOKENS = 30_000
MAX_ROUNDS = 4
MIN_ROUNDS = 2

# How many prompt tokens the three turns of a round add, and how many tokens each writes. A real
# agent's median turn adds 875 tokens and writes 214 (TraceLab, arXiv 2606.30560).
READ_TOKENS = 1300
TOOL_TOKENS = 875
EDIT_TOKENS = 450
OUTPUT_TOKENS = 214
ROUND_TOKENS = READ_TOKENS + TOOL_TOKENS + EDIT_TOKENS + 3 * OUTPUT_TOKENS
USABLE_CONTEXT_FRACTION = 0.88
"""The share of a context that is planned with, since token counts are estimates."""
SYSTEM_PROMPT = (
    "You are a coding agent. You read files, run commands and edit code as the user asks."
)

TurnKind = Literal["first", "read", "tool", "edit"]


class Turn(NamedTuple):
    """The user's `message`, and the `answer` that later turns have in their history."""

    kind: TurnKind
    message: str
    answer: str
    output_tokens: int


class _Function(NamedTuple):
    file: str
    name: str
    argument: str
    purpose: str
    code: str
    """The source without its docstring, so that a model cannot copy the description."""


def _stdlib_functions() -> Iterator[_Function]:
    """Yield functions of the standard library, endlessly and always in the same order."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    for seed in count():
        for file in random.Random(seed).sample(files, len(files)):
            yield from _parse_functions(file)


def _parse_functions(file: Path) -> Iterator[_Function]:
    """Yield a file's top-level functions that have an argument, a docstring and a body."""
    text = file.read_text(encoding="utf-8")
    lines = text.split("\n")
    for node in ast.parse(text).body:
        if not (isinstance(node, ast.FunctionDef) and node.args.args and len(node.body) > 1):
            continue
        words = (ast.get_docstring(node) or "").split()
        if not words:
            continue
        docstring = node.body[0]
        signature = lines[node.lineno - 1 : docstring.lineno - 1]
        body = lines[docstring.end_lineno : node.end_lineno]
        yield _Function(
            file=file.name,
            name=node.name,
            argument=node.args.args[0].arg,
            purpose=" ".join(words[:30]),
            code="\n".join(line for line in signature + body if line.strip()),
        )


def write_session(context: int, chars_per_token: float, max_rounds: int = MAX_ROUNDS) -> list[Turn]:
    """Write a session that fits `context` tokens.

    For a small context, it first drops rounds and shortens the first prompt, and then the turns.
    """
    usable_tokens = USABLE_CONTEXT_FRACTION * context
    # The rounds get half of the context. If even the fewest exceed three quarters, `scale` shrinks
    # their turns. The first prompt gets the rest.
    num_rounds = max(MIN_ROUNDS, min(max_rounds, int(usable_tokens / 2 / ROUND_TOKENS)))
    scale = min(1.0, 0.75 * usable_tokens / (num_rounds * ROUND_TOKENS))
    first_tokens = min(FIRST_PROMPT_TOKENS, usable_tokens - scale * num_rounds * ROUND_TOKENS)
    functions = _stdlib_functions()
    files = _format_code_block(_take_functions(functions, first_tokens * chars_per_token))
    turns = [Turn("first", f"This is the project:\n{files}\nAre you ready?", "Yes.", 1)]
    for _ in range(num_rounds):
        turns += _write_round(functions, scale * chars_per_token, round(scale * OUTPUT_TOKENS))
    return turns


def _write_round(
    functions: Iterator[_Function], chars_per_token: float, output_tokens: int
) -> list[Turn]:
    """Write a reading turn, a tool turn and an editing turn.

    `chars_per_token` converts the turns' full sizes to characters, so a lower value shrinks them.
    """
    output_chars = OUTPUT_TOKENS * chars_per_token
    # A little longer than an answer may be, so that the answer has its full length.
    answer_sized = (
        function
        for function in functions
        if 1.1 * output_chars < len(function.code) < 1.4 * output_chars + 40
    )
    edited = next(answer_sized)
    new = next(answer_sized)
    others = _take_functions(functions, READ_TOKENS * chars_per_token - len(edited.code))
    file = [*others[: len(others) // 2], edited, *others[len(others) // 2 :]]
    purposes = "\n".join(f"- `{function.name}`: {function.purpose}" for function in file)
    explanation = purposes[: int(output_chars)]
    read_prompt = (
        f"$ cat {edited.file}\n{_format_code_block(file)}\n"
        "Explain in detail what each function does."
    )

    grep_output = _write_grep_output(functions, TOOL_TOKENS, chars_per_token)
    tool_prompt = (
        f"{grep_output}\n\nWrite a new function `{new.name}` for {new.file}, with thorough "
        f"error handling. Its purpose: {new.purpose}"
    )

    grep_output = _write_grep_output(functions, EDIT_TOKENS, chars_per_token)
    old = edited.argument
    renamed = f"given_{edited.argument}"
    edit_prompt = (
        f"{grep_output}\n\nEdit the function `{edited.name}` of {edited.file} above: rename "
        f"`{old}` to `{renamed}`, and change nothing else. Answer only with the whole function."
    )
    changed = edited._replace(code=re.sub(rf"(?<![\w.]){old}\b", renamed, edited.code))
    return [
        Turn("read", read_prompt, explanation, output_tokens),
        Turn("tool", tool_prompt, _format_code_block([new]), output_tokens),
        Turn("edit", edit_prompt, _format_code_block([changed]), output_tokens),
    ]


def _write_grep_output(
    functions: Iterator[_Function], turn_tokens: int, chars_per_token: float
) -> str:
    """Write grep output that fills most of a turn."""
    # Leave room for the instruction that follows, and for the slightly oversized scripted answer.
    min_chars = 0.9 * turn_tokens * chars_per_token - 300
    hits = _grep_hits(functions)
    text = "$ grep -r ' if ' ."
    while len(text) < min_chars:
        text += f"\n{next(hits)}"
    return text


def _grep_hits(functions: Iterator[_Function]) -> Iterator[str]:
    for function in functions:
        for line in function.code.split("\n"):
            if " if " in line:
                yield f"{function.file}: {line.strip()}"


def _take_functions(functions: Iterator[_Function], chars: float) -> list[_Function]:
    """Take the next functions that together have almost `chars` characters."""
    taken = []
    # Few functions would fit into a smaller remainder.
    while chars > 150:
        function = next(functions)
        if len(function.code) < chars:
            taken.append(function)
            # Two newlines separate functions.
            chars -= len(function.code) + 2
    return taken


def _format_code_block(functions: list[_Function]) -> str:
    return "```python\n" + "\n\n".join(function.code for function in functions) + "\n```"
