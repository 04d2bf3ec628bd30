"""Runs layers [start, end) of an mlx-lm model as one pipeline stage.

pxd has no per-model code, so it calls the whole model and replaces the layers that belong to other
stages. For a stage with layers [2, 4) of 6, a forward pass looks like this:

    embedding       gets dummy token ids
    layer 0         skipped
    layer 1         skipped, and returns the hidden states received from the previous stage
    layer 2         runs
    layer 3         runs, and its output is captured for the next stage
    layers 4, 5     skipped
    norm, lm_head   their result is discarded

MLX is lazy, so results that nobody uses are never computed.

Some models pass further arrays from early layers to later ones, such as per-layer embeddings. Each
is described by a `CarriedValue`, and travels between stages as extra columns of the hidden states.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import mlx.core as mx
import mlx.nn as nn

from pxd.backends.mlx.split.cache_mapping import CacheMapping
from pxd.backends.mlx.split.cut_values import (
    ArgumentPath,
    CarriedValue,
    count_carried_columns,
    get_at_path,
    merge_arguments,
    pack,
    replace_at_path,
    unpack,
)
from pxd.backends.mlx.split.layers import LayerProxy, find_layers
from pxd.backends.mlx.split.split import MlxSplitPlan
from pxd.backends.mlx.stage import Caches, MlxStage
from pxd.worker.loading.model_files import check_skip


@dataclass
class _PassState:
    """The arrays that `forward` exchanges with the replaced layers during one forward pass."""

    input_hidden: mx.array | None = None  # None once the model has got it
    output_hidden: mx.array | None = None
    carried: dict[CarriedValue, mx.array] = field(default_factory=dict)


class PartialMlxStage(MlxStage):
    """A stage that runs only some of the model's layers.

    Create it before the weights are loaded, so that the other layers need none. Once they are
    loaded, call `install_layer_wrappers`.
    """

    def __init__(self, model: nn.Module, plan: MlxSplitPlan, start: int, end: int) -> None:
        super().__init__(model, plan.hidden_size, plan.vocab_size)
        self.is_first = start == 0
        self.is_last = end == plan.num_layers
        self._plan = plan
        self._loaded_range = range(start, end)
        layer_list = find_layers(model)
        self.layer_prefix = layer_list.prefix
        self._model_layers = layer_list.layers  # Assigning to its items changes the model.
        self._original_layers = list(layer_list.layers)
        self._pass = _PassState()
        self._activate_layers(self._loaded_range)

    def forward(self, inputs: mx.array, caches: Caches) -> mx.array:
        """Run this stage's layers, with the shapes and dtypes of `MlxStage.forward`."""
        batch_size, num_tokens = inputs.shape[:2]
        if self.is_first:
            token_ids = inputs
        else:
            token_ids = mx.zeros((batch_size, num_tokens), mx.int32)
            hidden, arrays = unpack(inputs, self._incoming, self.hidden_size)
            self._pass = _PassState(
                input_hidden=hidden, carried=dict(zip(self._incoming, arrays, strict=True))
            )

        logits = self.model(token_ids, cache=self._cache_mapping.to_model_caches(caches))
        self._cache_mapping.advance_mask_caches(caches, batch_size, num_tokens)

        if self._pass.input_hidden is not None:
            raise RuntimeError("the model did not call the layer before this stage")
        output_hidden = self._pass.output_hidden
        outgoing_arrays = [self._pass.carried[value] for value in self._outgoing]
        self._pass = _PassState()  # Keep no array alive between passes.
        if self.is_last:
            return logits
        if output_hidden is None:
            raise RuntimeError("the model did not call the last layer of this stage")
        return pack(output_hidden.flatten(2), self._outgoing, outgoing_arrays)

    def input_width(self, dtype: mx.Dtype) -> int:
        return self.hidden_size + count_carried_columns(self._incoming, dtype)

    def output_width(self, dtype: mx.Dtype) -> int:
        return self.hidden_size + count_carried_columns(self._outgoing, dtype)

    def make_caches(self) -> Caches:
        return self._cache_mapping.make_request_caches()

    def get_layer_caches(self, caches: Caches) -> Caches:
        return caches[: self._cache_mapping.num_layer_caches]

    def skip_to(self, layer: int) -> None:
        check_skip(self._plan.splits, self._loaded_range.start, self._loaded_range.stop, layer)
        self._activate_layers(range(layer, self._loaded_range.stop))
        self.install_layer_wrappers()

    def _activate_layers(self, layer_range: range) -> None:
        """Make the model run the layers in `layer_range`, and skip all others."""
        self._active_range = layer_range
        self.active_layers = self._original_layers[layer_range.start : layer_range.stop]
        self._incoming = self._plan.carried.get(layer_range.start, ())
        self._outgoing = self._plan.carried.get(layer_range.stop, ())
        self._cache_mapping = CacheMapping(
            self.model, self._plan, layer_range, has_embedding=self.is_first
        )
        for index, layer in enumerate(self._original_layers):
            if index in layer_range:
                self._model_layers[index] = layer
            else:
                skip = partial(self._skip_layer, index, self._find_values_to_capture(index))
                self._model_layers[index] = LayerProxy(layer, skip)

    def install_layer_wrappers(self) -> None:
        """Wrap the layers that need received values, and the one whose output is sent on.

        A wrapped layer is hidden from `model.load_weights`, so load the weights first.
        """
        for index in self._active_range:
            to_inject = self._find_values_to_inject(index)
            sends_output = index == self._active_range[-1] and not self.is_last
            if to_inject or sends_output:
                run = partial(self._run_layer, index, to_inject)
                self._model_layers[index] = LayerProxy(self._original_layers[index], run)

    def _find_values_to_inject(self, layer_index: int) -> dict[ArgumentPath, CarriedValue]:
        """Return the received values that a layer needs, by their place in its arguments."""
        to_inject = {}
        for value in self._incoming:
            for use in value.uses:
                if use.layer == layer_index:
                    to_inject[use.path] = value
        return to_inject

    def _find_values_to_capture(self, layer_index: int) -> dict[ArgumentPath, CarriedValue]:
        """Return the outgoing values to read from a skipped layer's arguments, by their place.

        A value is read at its first use after this stage. It may never reach its later uses,
        because skipped layers pass on only the hidden states.
        """
        to_capture = {}
        for value in self._outgoing:
            if value in self._incoming:
                continue  # It is forwarded as it was received.
            later_uses = [use for use in value.uses if use.layer >= self._active_range.stop]
            if later_uses[0].layer == layer_index:
                to_capture[later_uses[0].path] = value
        return to_capture

    def _skip_layer(
        self,
        layer_index: int,
        to_capture: Mapping[ArgumentPath, CarriedValue],
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Replace the call of a layer that belongs to another stage."""
        arguments = merge_arguments(args, kwargs)
        for path, value in to_capture.items():
            self._pass.carried[value] = get_at_path(path, arguments)

        hidden = arguments[self._plan.hidden_argument]
        if layer_index == self._active_range.start - 1:
            hidden = self._pass.input_hidden
            self._pass.input_hidden = None
            if self._plan.stream_shape:
                # Several residual streams: (batch, n, streams * dim) -> (batch, n, streams, dim)
                assert hidden is not None
                hidden = mx.unflatten(hidden, 2, (*self._plan.stream_shape, -1))

        # Return the same structure as the real layer: an array, or a tuple that begins with it.
        if self._plan.output_tuple_length is None:
            return hidden
        extras = (None,) * (self._plan.output_tuple_length - 1)
        return (hidden, *extras)

    def _run_layer(
        self,
        layer_index: int,
        to_inject: Mapping[ArgumentPath, CarriedValue],
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Run one of this stage's layers, with the received values put into its arguments."""
        arguments = merge_arguments(args, kwargs)
        # After a skipped layer, an argument may be None instead of a container of arrays. So start
        # from the argument that was recorded when the whole model was traced.
        for key, *_ in to_inject:
            arguments[key] = self._plan.traced_arguments[layer_index][key]
        for (key, *inner_path), value in to_inject.items():
            arguments[key] = replace_at_path(arguments[key], inner_path, self._pass.carried[value])

        new_args = [arguments[position] for position in range(len(args))]
        new_kwargs = {name: arguments[name] for name in kwargs}
        output = self._original_layers[layer_index](*new_args, **new_kwargs)
        if layer_index == self._active_range[-1]:
            self._pass.output_hidden = output if isinstance(output, mx.array) else output[0]
        return output
