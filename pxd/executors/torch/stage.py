"""Runs layers [start, end) of a transformers model with the model's own code.

The model's `forward` still handles positions, masks, scales and layer order. Stand-ins that do
nothing replace the layers of other stages, each at its own index. The one before `start` inserts
the incoming hidden state; the output of the stage's last layer is captured.

`stage_class` makes that reduced model, and `TorchStage` runs it. `plan` is the result of a dry run
of the whole model (`split.py`).

Two kinds of model send more than one vector per token between stages. Some have several residual
*streams*, which travel side by side. Gemma 4 has *per-layer inputs*: an extra embedding for each
layer, which the first stage computes. Those of the remaining layers follow the hidden state.
"""

from contextlib import nullcontext
from itertools import accumulate
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn

from pxd.executors.batch_images import BatchImages
from pxd.executors.loading.model_files import check_skip
from pxd.executors.loading.threads import ThreadCount, adaptive_threads
from pxd.executors.torch.attention import AttentionBackend, attention_backend
from pxd.executors.torch.recurrent import mixers_of
from pxd.executors.torch.split import TorchSplitPlan, find_layers, route
from pxd.executors.torch.stage_images import images_applied
from pxd.models.vision import is_vision_tensor


class _Boundary:
    """The hidden state on its way into and out of the stage's layers, during one forward pass."""

    incoming: torch.Tensor | None = None
    outgoing: torch.Tensor | None = None
    per_layer_inputs: torch.Tensor | None = None  # (1, n, layers, size)

    def __init__(self, layers: nn.ModuleList) -> None:
        self.layers = layers


class _OtherStageLayer(nn.Module):
    """A layer of another stage: passes its input on, or inserts the hidden state.

    It inserts only if it has a `boundary`. `tuple_length` is the length of the tuple that the real
    layer returns, or 0 for a bare tensor.
    """

    def __init__(self, layer: nn.Module, boundary: _Boundary | None, tuple_length: int) -> None:
        super().__init__()
        self._boundary = boundary
        self._tuple_length = tuple_length
        # Models check attributes such as a layer's type.
        for name, value in vars(layer).items():
            if isinstance(value, str | int) and not hasattr(self, name):
                setattr(self, name, value)
        # Falcon-H1 fills a buffer in the mixer of every layer.
        for name, part in layer.named_children():
            if part in mixers_of(layer):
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


def stage_class(
    base: type[nn.Module], plan: TorchSplitPlan, start: int, end: int
) -> type[nn.Module]:
    """Make a model class like `base` that loads only what the stage needs."""

    def make(self: Any, config: Any) -> None:
        base.__init__(self, config)
        self.stage_boundary = _cut_model(self, plan, start, end)

    return type(base.__name__, (base,), {"__init__": make, "__module__": base.__module__})


def _cut_model(model: Any, plan: TorchSplitPlan, start: int, end: int) -> _Boundary:
    """Replace all modules outside layers [start, end) with stand-ins, and hook up both ends."""
    last = end == plan.layers
    prefix, layers = find_layers(model, plan.layers)
    boundary = _Boundary(layers)
    for number in range(plan.layers):
        if start <= number < end:
            route(layers[number])
        else:
            input_boundary = boundary if number == start - 1 else None
            layers[number] = _OtherStageLayer(layers[number], input_boundary, plan.tuples)
    tied = model.config.get_text_config().tie_word_embeddings
    # Outside the layers, `plan` lists the modules that never run (`idle`), that run before the last
    # layer (`front`), and after it (`back`). Remove a vision encoder as a whole, or transformers
    # would initialize what is left of it.
    removed = [
        _outermost(name, prefix) if is_vision_tensor(f"{name}.") else name for name in plan.idle
    ]
    if start > 0:
        embedding = model.get_input_embeddings()
        removed += [
            name
            for name in plan.front
            # The last stage's `lm_head` shares its weights.
            if not (last and tied and model.get_submodule(name) is embedding)
        ]
    if not last:
        # Remove whole modules: in one that joins residual streams, the parts' shapes must match.
        removed += {_outermost(name, prefix) for name in plan.back}
        layers[end - 1].register_forward_hook(_capture_output(boundary))
    elif model.base_model is not model:
        # On the last stage, capture the input of `lm_head` instead, for `TorchStage.normed`.
        model.base_model.register_forward_hook(_capture_output(boundary))
    for name in removed:
        model.set_submodule(name, _RemovedModule())
    if plan.per_layer_size:
        project = model.base_model.project_per_layer_inputs

        def per_layer_inputs(embedded: torch.Tensor, inputs: torch.Tensor) -> torch.Tensor:
            if start == 0:  # Later stages receive them already projected.
                inputs = project(embedded, inputs)
            boundary.per_layer_inputs = inputs
            return inputs

        model.base_model.project_per_layer_inputs = per_layer_inputs
    return boundary


def _outermost(name: str, layers_name: str) -> str:
    """Return the name of the largest module that contains `name`, but not the decoder layers."""
    parents = accumulate(name.split("."), "{}.{}".format)  # "a", "a.b", "a.b.c"
    return next((parent for parent in parents if not layers_name.startswith(f"{parent}.")), name)


def _capture_output(boundary: _Boundary) -> Any:
    def hook(_layer: nn.Module, _args: Any, output: Any) -> None:
        boundary.outgoing = output if isinstance(output, torch.Tensor) else output[0]

    return hook


class TorchStage:
    """Layers [start, end) with their weights; the first stage has the embedding, the last
    `lm_head`."""

    def __init__(self, model: Any, plan: TorchSplitPlan, start: int, end: int) -> None:
        self.model = model
        self.first = start == 0
        self.last = end == plan.layers
        self.hidden_size = plan.hidden_size
        self.vocab_size = plan.vocab_size
        self.input_width = plan.width(start)
        self.output_width = plan.width(end)
        self.per_layer_size = plan.per_layer_size
        self.shapes = plan.kv_shapes(start, end)
        self._stream_size = plan.hidden_shape[-1]
        self.dtype: torch.dtype = model.config.dtype  # Some weights may be kept in float32.
        self.device: torch.device = model.device
        self.state_layout = plan.state_layout(start, end, self.dtype)
        self._boundary: _Boundary = model.stage_boundary
        self._plan = plan
        self._range = (start, end)
        self.own_layers = {number: self._boundary.layers[number] for number in range(start, end)}
        self.threads = ThreadCount(torch.get_num_threads())
        self.normed: torch.Tensor | None = None
        """The input of `lm_head` in the latest pass, ``(n, hidden)``; None if unknown."""

    def skip_to(self, first: int) -> None:
        """Run only the stage's layers from `first` on. Raises `ExecutorError`."""
        check_skip(self._plan.splits, *self._range, first)
        self.input_width = self._plan.width(first)
        for number, layer in self.own_layers.items():
            self._boundary.layers[number] = (
                _OtherStageLayer(layer, self._boundary, self._plan.tuples)
                if number < first
                else layer
            )

    def forward(
        self,
        inputs: torch.Tensor,
        positions: torch.Tensor,
        backend: AttentionBackend | None,
        logits_indices: torch.Tensor,
        images: BatchImages | None = None,
    ) -> torch.Tensor:
        """Run integer token ids ``(n,)`` or float hidden states ``(n, input_width)`` at
        `positions`, int64 ``(n,)``.

        Returns hidden states ``(n, output_width)`` in the model's dtype. The last stage returns
        float logits ``(m, vocab)`` for `logits_indices`, int64 ``(m,)``. Without a `backend`,
        attention is the model's own.
        """
        kwargs: dict[str, Any] = {"position_ids": positions[None], "logits_to_keep": logits_indices}
        if self.first:
            kwargs["input_ids"] = inputs[None].long()
        else:
            hidden = inputs[None].to(self.dtype)
            if size := self.per_layer_size:
                hidden, later_inputs = hidden.tensor_split([self._stream_size], dim=2)
                # The model expects inputs for all layers, so those of earlier stages get zeros.
                all_inputs = F.pad(
                    later_inputs, (self._plan.layers * size - later_inputs.shape[2], 0)
                )
                kwargs["per_layer_inputs"] = all_inputs.unflatten(2, (-1, size))
            self._boundary.incoming = hidden.unflatten(2, self._plan.hidden_shape)
            # This bypasses the embedding. The stage's first layer gets `incoming` instead.
            kwargs["inputs_embeds"] = hidden[..., : self._stream_size]
        if not self.last:
            kwargs["logits_to_keep"] = 1  # They are unused, but 0 would mean all positions.
        use_cache = backend is not None
        image_hooks = (
            images_applied(images, self.model, self.own_layers, kwargs) if images else nullcontext()
        )
        with (
            torch.inference_mode(),
            attention_backend(backend),
            adaptive_threads(self.threads, torch.set_num_threads),
            image_hooks,
        ):
            logits = self.model(**kwargs, past_key_values=backend, use_cache=use_cache).logits
        outgoing = self._boundary.outgoing
        per_layer_inputs = self._boundary.per_layer_inputs
        self._boundary.incoming = self._boundary.outgoing = self._boundary.per_layer_inputs = None
        if self.last:
            self.normed = None if outgoing is None else outgoing[0]
            return logits[0]
        if outgoing is None:
            raise RuntimeError("the model did not call the last layer of this stage")
        if per_layer_inputs is not None:
            _, end = self._range
            outgoing = torch.cat([outgoing, per_layer_inputs[:, :, end:].flatten(2)], dim=2)
        return outgoing[0].flatten(1).to(self.dtype)
