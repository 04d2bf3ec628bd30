"""Checks that the protocol's number changes when the messages between nodes do."""

import ast
import difflib
from typing import Annotated, Any, Literal

import msgspec
import pytest

from pxd.p2p.network import Method
from pxd.wire import PROTOCOL_VERSION
from tests.support.wire_schema import (
    RECORDED,
    Schema,
    describe_protocol,
    find_modules,
    read_number,
)


def test_wire_schema_matches_snapshot_for_protocol_version() -> None:
    recorded = RECORDED.read_text(encoding="utf-8")
    current = describe_protocol()
    if current == recorded:
        return
    advice = "Run `python -m tests.support.wire_schema`, and commit tests/support/wire_schema.txt."
    if read_number(recorded) >= PROTOCOL_VERSION:
        advice = (
            "The messages between nodes have changed, so old and new nodes would connect and "
            f"misread each other.\nRaise PROTOCOL_VERSION in pxd/wire.py. {advice}\n"
            "If you only renamed a class, keep the number and add `--same-number`."
        )
    diff = difflib.unified_diff(
        recorded.splitlines(), current.splitlines(), "recorded", "now", n=1, lineterm=""
    )
    pytest.fail("\n".join([advice, *diff]), pytrace=False)


def test_every_decoder_is_a_constant_that_the_schema_finds() -> None:
    hidden = []
    for module, source in find_modules().items():
        tree = ast.parse(source)
        constants = [getattr(statement, "value", None) for statement in tree.body]
        for call in ast.walk(tree):
            if not isinstance(call, ast.Call) or call in constants:
                continue
            if ast.unparse(call.func).endswith(("Method", "msgpack.Decoder", "msgpack.decode")):
                hidden.append(f"{module}: {ast.unparse(call)}")
    assert hidden == [
        "pxd.p2p.network: msgspec.msgpack.Decoder(request)",
        "pxd.p2p.network: msgspec.msgpack.Decoder(response)",
    ], "decode with a `Method` or a `Decoder` that is a constant of its module"


def describe_response(fields: list[Any], **options: Any) -> str:
    inner = msgspec.defstruct("Inner", fields, **options)
    outer = msgspec.defstruct("Outer", [("parts", dict[str, tuple[inner | None, ...]])])
    schema = Schema()
    schema.add(Method("example", type(None), outer))
    return str(schema)


def test_schema_text_differs_for_each_change_to_a_nested_struct() -> None:
    descriptions = [
        describe_response([("a", int)]),
        describe_response([("b", int)]),
        describe_response([("a", float)]),
        describe_response([("a", int | None)]),
        describe_response([("a", Annotated[int, msgspec.Meta(ge=0)])]),
        describe_response([("a", Literal["x"])]),
        describe_response([("a", Literal["x", "y"])]),
        describe_response([("a", int)], tag="inner"),
        describe_response([("a", int), ("b", int, 0)]),
        describe_response([("a", int), ("b", int)], array_like=True),
        describe_response([("b", int), ("a", int)], array_like=True),
        describe_response([("a", int, 0)], omit_defaults=True),
        describe_response([("a", int, 1)], omit_defaults=True),
    ]
    assert len(set(descriptions)) == len(descriptions)
