"""The command line converts values as Typer does by itself."""

from collections.abc import Iterator
from typing import Any

import pytest
import typer
from typer._coercion import build_runtime_param

from pxd.cli.main import app
from pxd.cli.patches import _PlainConverter
from tests.support.patched_names import check

VALUES = (
    *("", "0", "1", "007", "-1", "1.5", "1_0", " 2", "٣", "9" * 5000, "70000", "auto", "AUTO"),
    *("off", "/tmp", "~/a", "a\udcff", True, False, 0, 1, 70000, 0.5, -1.0, (), ("a", "b"), None),
)


def list_commands(command: Any) -> Iterator[Any]:
    yield command
    for child in getattr(command, "commands", {}).values():
        yield from list_commands(child)


def convert(converter: Any, value: object, param: Any, context: Any) -> str:
    try:
        return repr(converter.coerce(value, param=param, ctx=context))
    except Exception as error:  # noqa: BLE001 - both must fail alike
        return f"{type(error).__name__}: {error}"


@pytest.mark.slow
def test_every_parameter_gets_the_value_or_error_that_typer_gives() -> None:
    for command in list_commands(typer.main.get_command(app)):
        context = command.context_class(command)
        for param in command.params:
            original = build_runtime_param(param.type_descriptor)
            ours = _PlainConverter(param.type_descriptor, lambda _, built=original: built)
            for value in VALUES:
                results = [convert(each, value, param, context) for each in (ours, original)]
                assert results[0] == results[1], (command.name, param.name, value)


def test_typer_is_a_checked_release() -> None:
    check("pxd.cli.patches")
