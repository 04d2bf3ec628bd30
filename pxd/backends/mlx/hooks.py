"""Wraps the calls of single modules, wherever a model's code holds them.

MLX has no forward hooks, and Python looks up `__call__` on the class. So a hooked module gets a
subclass whose `__call__` runs the hook.
"""

from collections.abc import Callable
from functools import cache
from typing import Any

import mlx.nn as nn


def add_hook(module: nn.Module, hook: Callable[..., Any]) -> Callable[[], None]:
    """Turn calls of `module` into ``hook(original_call, *args, **kwargs)``.

    Returns a function that removes the hook. A module can have only one hook at a time.
    """
    module_class: Any = type(module)
    vars(module)["hook"] = hook
    module.__class__ = _make_hooked_class(module_class)

    def remove() -> None:
        module.__class__ = module_class
        del vars(module)["hook"]

    return remove


@cache
def _make_hooked_class(module_class: Any) -> type:
    def call(module: Any, *args: Any, **kwargs: Any) -> Any:
        # `__get__` binds the original method to this module.
        return module.hook(module_class.__call__.__get__(module), *args, **kwargs)

    return type(module_class.__name__, (module_class,), {"__call__": call})
