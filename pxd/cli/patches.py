"""Monkey patches for the libraries of the command line; see `pxd.patches`."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import typer

from pxd.patches import Patch

CHECKED_ON = {"typer": ("0.37.1",)}

_BUILD_CONVERTER = Patch("typer.core:build_runtime_param")
_CONVERT_PATH = Patch("typer._param_types:coerce_cli_path")


def defer_pydantic() -> None:
    """Let Typer import pydantic only for values that are not plainly valid.

    That import takes a third of the time of a short command. Other releases of Typer only stay
    slower. Remove this when Typer converts strings, flags and numbers without pydantic.
    """
    if typer.__version__ in CHECKED_ON["typer"]:
        build = _BUILD_CONVERTER.current()
        _BUILD_CONVERTER.apply(lambda descriptor: _PlainConverter(descriptor, build))


class _PlainConverter:
    """Stands in for Typer's converter of one parameter, which `build` makes from `descriptor`."""

    def __init__(self, descriptor: Any, build: Any) -> None:
        self._descriptor = descriptor
        self._build = build

    def coerce(self, value: Any, param: Any, ctx: Any) -> Any:
        if value is None:
            return None
        if (plain := self._convert_plain(value, param, ctx)) is not None:
            return plain
        return self._build(self._descriptor).coerce(value, param=param, ctx=ctx)

    def _convert_plain(self, value: Any, param: Any, ctx: Any) -> Any:
        """Return the converted value, or None to leave it to Typer, which also words errors."""
        kind = self._descriptor.validation_annotation
        info = self._descriptor.parameter_info
        rules = (info.min_length, info.max_length, info.pattern, info.gt, info.lt)
        if any(rule is not None for rule in rules):
            return None
        if info.parser is not None:
            with suppress(ValueError):
                return info.parser(value) if kind is float and not info.has_number_range else None
            return None
        if kind in (int, float):
            if kind is int and type(value) is str and re.fullmatch("[0-9]{1,18}", value):
                value = int(value)
            if type(value) is not kind:
                return None
            is_below_max = info.max is None or value <= info.max
            return value if is_below_max and (info.min is None or value >= info.min) else None
        if kind == list[str]:
            is_plain = type(value) is tuple and all(type(item) is str for item in value)
            return list(value) if is_plain else None
        if kind is Path and type(value) is str:
            # Without a type, this only checks the path.
            checked = _CONVERT_PATH.current()(value, info, path_type=None, param=param, ctx=ctx)
            return None if info.path_type else Path(checked)
        if get_origin(kind) is Literal:
            return value if type(value) is str and value in get_args(kind) else None
        return value if kind in (str, bool) and type(value) is kind else None
