"""Calls in Python's notation, against Python's own reading."""

import ast
import json
import warnings
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.serving.requests.generation import Tool
from tests.chat.tools.parsed_output import divide

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(-1e30, 1e30) | st.text(),
    lambda inner: st.lists(inner) | st.lists(inner).map(tuple) | st.dictionaries(st.text(), inner),
    max_leaves=6,
)


def check(literal: str) -> None:
    with warnings.catch_warnings(action="ignore"):
        value: Any = json.loads(json.dumps(ast.literal_eval(literal), default=list))
    call = f"find-text(from={literal}, n = 1,)"
    for key, text in (
        ("lfm", f"<|tool_call_start|>[{call},]<|tool_call_end|>"),
        ("olmo", f"<function_calls>\n{call}\n</function_calls>"),
        ("llama-4", f"[{call}]"),
    ):
        expected = ("", [("find-text", {"from": value, "n": 1})])
        assert divide(key, [text], [Tool("find-text")]) == expected


@given(VALUES)
def test_repr_of_any_argument_parses_like_literal_eval(value: Any) -> None:
    check(repr(value))


@pytest.mark.parametrize(
    "literal",
    [
        r"'\d+\.py \x1b \033 \N{BULLET} \U0001F600 \/'",
        r"r'\n\''",
        "'''it's\n\"</function_calls>\"'''",
        "'a' \"b\\\nc\"",
        "[(1), (1,), (), {2}, {1: 'a',}, # why\n]",
        "[0x1F, 1_000, .5, 5., -1e-3, +2]",
    ],
)
def test_escapes_raw_strings_and_number_forms_parse_like_literal_eval(literal: str) -> None:
    check(literal)


@pytest.mark.parametrize("call", ["f(1)", "f(a=b)", "f(a=1+1)", "f(a=nan)", "f(a='x", "f(a=1 b=2)"])
def test_call_with_positional_non_literal_or_broken_arguments_stays_text(call: str) -> None:
    text = f"<function_calls>{call}</function_calls>"
    assert divide("olmo", list(text)) == (text, [])
