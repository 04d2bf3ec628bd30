"""Derives a transformers model class that has weights only for layers [start, end).

The model's own `forward` still handles positions, masks, scales and layer order, so all other
modules are replaced rather than deleted. For layers [2, 4) of 6:

    embedding       `_RemovedModule`
    layer 0         `SkippedLayer`
    layer 1         `SkippedLayer` that returns `StageBoundary.incoming`
    layer 2         runs
    layer 3         runs, and a hook stores its output in `StageBoundary.outgoing`
    layers 4, 5     `SkippedLayer`
    norm, lm_head   `_RemovedModule`
"""

from typing import Any

import torch
from torch import nn

from pxd.backends.torch.recurrent import find_mixers
from pxd.backends.torch.split import TorchSplitPlan, find_layers, route_through_backend
from pxd.models.vision import is_vision_tensor


class StageBoundary:
    """The hidden state on its way into and out of the stage's layers, during one forward pass."""

    incoming: torch.Tensor | None = None
    outgoing: torch.Tensor | None = None
    per_layer_inputs: torch.Tensor | None = None  # (1, n, layers, size)

    def __init__(self, layers: nn.ModuleList) -> None:
        self.layers = layers

    def capture_output(self, _module: nn.Module, _args: Any, output: Any) -> None:
        """Store a module's hidden states in `outgoing`. This is a forward hook."""
        self.outgoing = output if isinstance(output, torch.Tensor) else output[0]


class SkippedLayer(nn.Module):
    """A layer of another stage: passes its input on, or inserts the hidden state.

    It inserts only if it has a `boundary`. `tuple_length` is the length of the tuple that the real
    layer returns, or 0 for a bare tensor.
    """

    def __init__(self, layer: nn.Module, boundary: StageBoundary | None, tuple_length: int) -> None:
        super().__init__()
        self._boundary = boundary
        self._tuple_length = tuple_length
        # Models check attributes such as a layer's type.
        for name, value in vars(layer).items():
            if isinstance(value, str | int) and not hasattr(self, name):
                setattr(self, name, value)
        # Falcon-H1 fills a buffer in the mixer of every layer.
        for name, part in layer.named_children():
            if part in find_mixers(layer):
                shell = nn.Module()
                self.add_module(name, shell)
                for key in part._non_persistent_buffers_set:
                    shell.register_buffer(key, part.get_buffer(key), persistent=False)

    def forward(self, hidden: Any, *_args: Any, **_kwargs: Any) -> Any:
        if self._boundary is not None:
            hidden = self._boundary.incoming
        if not self._tuple_length:
            return hidden
        padding = [None] * (self._tuple_length - 1)
        return hidden, *padding


class _RemovedModule(nn.Module):
    """Replaces an unneeded module at an end of the model; its output is never used."""

    def forward(self, inputs: torch.Tensor, *_args: Any, **_kwargs: Any) -> torch.Tensor:
        # For positions or tokens, return something that can be added to hidden states.
        return inputs if inputs.is_floating_point() else torch.zeros((), device=inputs.device)


def make_partial_model_class(
    base: type[nn.Module], plan: TorchSplitPlan, start: int, end: int
) -> type[nn.Module]:
    """Make a model class like `base` that loads only what the stage needs."""

    def init(self: Any, config: Any) -> None:
        base.__init__(self, config)
        self.stage_boundary = _cut_model(self, plan, start, end)

    return type(base.__name__, (base,), {"__init__": init, "__module__": base.__module__})


def _cut_model(model: Any, plan: TorchSplitPlan, start: int, end: int) -> StageBoundary:
    """Replace all modules outside layers [start, end) with stand-ins, and hook up both ends."""
    is_last = end == plan.num_layers
    layers_name, layers = find_layers(model, plan.num_layers)
    boundary = StageBoundary(layers)
    for index in range(plan.num_layers):
        if start <= index < end:
            route_through_backend(layers[index])
        else:
            input_boundary = boundary if index == start - 1 else None
            layers[index] = SkippedLayer(layers[index], input_boundary, plan.output_tuple_length)
    unneeded = _find_unneeded_modules(
        model, plan, layers_name, is_first=start == 0, is_last=is_last
    )
    if not is_last:
        layers[end - 1].register_forward_hook(boundary.capture_output)
    elif model.base_model is not model:
        # On the last stage, capture the input of `lm_head` instead, for embedding requests.
        model.base_model.register_forward_hook(boundary.capture_output)
    for name in unneeded:
        model.set_submodule(name, _RemovedModule())
    if plan.per_layer_input_size:
        _capture_per_layer_inputs(model.base_model, boundary, is_first=start == 0)
    return boundary


def _find_unneeded_modules(
    model: Any, plan: TorchSplitPlan, layers_name: str, *, is_first: bool, is_last: bool
) -> list[str]:
    """Return the names of the modules outside the decoder layers that this stage does not use."""
    unneeded = []
    for name in plan.unused_modules:
        # Remove a vision encoder as a whole, or transformers would initialize what is left of it.
        unneeded.append(
            _find_removable_ancestor(name, layers_name) if is_vision_tensor(f"{name}.") else name
        )
    if not is_first:
        embedding = model.get_input_embeddings()
        has_tied_lm_head = is_last and model.config.get_text_config().tie_word_embeddings
        for name in plan.input_modules:
            if not (has_tied_lm_head and model.get_submodule(name) is embedding):
                unneeded.append(name)
    if not is_last:
        # Remove whole modules: in one that joins residual streams, the parts' shapes must match.
        unneeded += {_find_removable_ancestor(name, layers_name) for name in plan.output_modules}
    return unneeded


def _capture_per_layer_inputs(base_model: Any, boundary: StageBoundary, *, is_first: bool) -> None:
    """Make Gemma 4 store its per-layer embeddings in `boundary`, to be sent to the next stage."""
    project = base_model.project_per_layer_inputs

    def project_and_capture(embedded: torch.Tensor, inputs: torch.Tensor) -> torch.Tensor:
        if is_first:  # Later stages receive them already projected.
            inputs = project(embedded, inputs)
        boundary.per_layer_inputs = inputs
        return inputs

    base_model.project_per_layer_inputs = project_and_capture


def _find_removable_ancestor(name: str, layers_name: str) -> str:
    """Return the name of the largest module that contains `name`, but not the decoder layers.

    For "model.visual.blocks.0" and "model.layers", that is "model.visual".
    """
    parts = name.split(".")
    for length in range(1, len(parts)):
        ancestor = ".".join(parts[:length])
        if not layers_name.startswith(f"{ancestor}."):
            return ancestor
    return name
