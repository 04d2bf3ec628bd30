"""Wraps the calls of single modules, wherever a model's code holds them."""

from collections.abc import Callable
from functools import cache
from typing import Any

import mlx.nn as nn


def add_hook(module: nn.Module, hook: Callable[..., Any]) -> Callable[[], None]:
    """Make calls of `module` go to `hook`, which gets the original call before their arguments.
    Returns the function that removes it. A module can have one hook."""
    kind: Any = type(module)
    vars(module)["hook"] = hook
    module.__class__ = _with_hook(kind)

    def remove() -> None:
        module.__class__ = kind
        del vars(module)["hook"]

    return remove


@cache
def _with_hook(kind: Any) -> type:
    def call(module: Any, *args: Any, **kwargs: Any) -> Any:
        return module.hook(kind.__call__.__get__(module), *args, **kwargs)

    return type(kind.__name__, (kind,), {"__call__": call})
