"""Finds a model's decoder layers, and provides a proxy that intercepts a layer's calls."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import mlx.nn as nn


class CannotSplit(Exception):
    """The model cannot be cut into stages, but it still runs as a whole."""


@dataclass(frozen=True)
class LayerList:
    """The list of layers behind `model.layers`."""

    layers: list[Any]
    prefix: str  # parameters of layer i are named ``{prefix}{i}.…``
    parent_name: str  # of the module that has the list, such as "model"; "" is the top level


def find_layers(model: nn.Module) -> LayerList:
    """Find the decoder layers. Raises `CannotSplit` if `model.layers` is not a single list."""
    layers = getattr(model, "layers", None)
    if isinstance(layers, list) and layers:
        # `model.layers` is often a property. Find the list that the module tree itself has, so that
        # replacing its items changes the model.
        for name, module in model.named_modules():
            for key, value in module.items():
                has_same_length = isinstance(value, list) and len(value) == len(layers)
                if has_same_length and all(a is b for a, b in zip(value, layers, strict=True)):
                    prefix = f"{name}.{key}." if name else f"{key}."
                    return LayerList(value, prefix, parent_name=name)
    raise CannotSplit("its decoder layers are not one list")


class LayerProxy(nn.Module):
    """Replaces a layer and looks like it, because models check layers' types and attributes.

    The layer itself stays out of the module tree: its parameters no longer belong to the model.
    """

    def __init__(self, layer: nn.Module, call: Callable[..., Any]) -> None:
        super().__init__()
        # Bypass the module tree: nn.Module would treat a plain assignment as a submodule.
        object.__setattr__(self, "layer", layer)
        object.__setattr__(self, "call", call)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.call(*args, **kwargs)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Makes `isinstance` accept the layer's type too."""
        return type(object.__getattribute__(self, "layer"))

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            return getattr(object.__getattribute__(self, "layer"), name)
