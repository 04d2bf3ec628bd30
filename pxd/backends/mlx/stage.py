"""Wraps an mlx-lm model as a pipeline stage.

`MlxStage` runs the whole model. Its subclass in `partial_stage.py` runs a range of layers.
"""

from collections.abc import Callable
from typing import Any

import mlx.core as mx
import mlx.nn as nn
from mlx_lm.models.cache import make_prompt_cache

from pxd.backends.mlx.hooks import add_hook
from pxd.backends.mlx.split.layers import CannotSplit, find_layers
from pxd.worker.loading.model_files import check_skip

Caches = list[Any]


def infer_vocab_size(model: nn.Module) -> int:
    """Return how many logits a model computes for each position; nothing is evaluated."""
    logits = model(mx.zeros((1, 1), mx.int32), cache=make_prompt_cache(model))
    return int(logits.shape[-1])


class MlxStage:
    """A stage that is the whole model, and so works for any architecture."""

    is_first = True  # It takes token ids rather than hidden states.
    is_last = True  # It returns logits rather than hidden states.
    dequant_bytes_per_token = 0
    """With a quantized KV cache, the temporary memory that a layer needs per token of context."""

    def __init__(self, model: nn.Module, hidden_size: int, vocab_size: int) -> None:
        self.model = model
        self.active_layers: list[Any] = [model]
        """The modules that this stage runs: the whole model, or a partial stage's layers."""
        self.hidden_size = hidden_size
        self.vocab_size = vocab_size
        self._captured_hidden: list[mx.array] | None = None  # None while nothing is captured

    def input_width(self, _dtype: mx.Dtype, /) -> int:
        """Return the number of columns of the hidden states that the stage receives."""
        return self.hidden_size

    def output_width(self, _dtype: mx.Dtype, /) -> int:
        """Return the number of columns of the hidden states that the stage sends on."""
        return self.hidden_size

    def make_caches(self) -> Caches:
        """Create the caches of one request. mlx-lm's `merge` and `extend` make batches of them."""
        return make_prompt_cache(self.model)

    def get_layer_caches(self, caches: Caches) -> Caches:
        """Return the caches that layers write to. A partial stage has others just for masks."""
        return caches

    def forward(self, inputs: mx.array, caches: Caches) -> mx.array:
        """Build the graph for int32 tokens ``(batch, n)`` or hidden states ``(batch, n, width)``.

        Returns hidden states ``(batch, n, width)``, or from the last stage logits ``(batch, n,
        vocab)``, in the model's dtype. Nothing is evaluated.
        """
        return self.model(inputs, cache=caches)

    def skip_to(self, layer: int) -> None:
        """Skip the layers before `layer`. Requests then need new caches. Raises `ExecutorError`."""
        # A whole model can only begin at layer 0; this raises for any other.
        check_skip((), 0, len(self.model.layers), layer)

    def install_final_hidden_hook(self) -> None:
        """Enable `forward_with_final_hidden`. Call this once, after the weights are loaded."""
        decoder = _find_decoder(self.model)
        if decoder is not None:
            add_hook(decoder, self._capture_output)

    def _capture_output(self, call_decoder: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        output = call_decoder(*args, **kwargs)
        if self._captured_hidden is not None and isinstance(output, mx.array):
            self._captured_hidden.append(output)
        return output

    def forward_with_final_hidden(
        self, inputs: mx.array, caches: Caches
    ) -> tuple[mx.array, mx.array | None]:
        """Run `forward`, and also return the input of `lm_head`.

        That is ``(batch, n, hidden)`` in the model's dtype; None if the model does not expose it.
        """
        # Capture only for this call. A lazy array that stays alive refers to the caches, and MLX
        # would then copy them instead of updating them in place.
        captured: list[mx.array] = []
        self._captured_hidden = captured
        try:
            output = self.forward(inputs, caches)
        finally:
            self._captured_hidden = None
        return output, captured[0] if len(captured) == 1 else None


def _find_decoder(model: nn.Module) -> nn.Module | None:
    """Return the submodule that has the layers and the final norm, usually `model.model`."""
    try:
        parent_name = find_layers(model).parent_name
    except CannotSplit:
        return None
    if not parent_name:
        return None  # The layers belong to the top-level module, which returns logits.
    return dict(model.named_modules()).get(parent_name)


def make_dummy_inputs(stage: MlxStage, length: int, dtype: mx.Dtype) -> mx.array:
    """Return fixed random inputs for a stage.

    They are int32 ``(1, length)`` for a first stage, and else ``(1, length, width)`` of `dtype`.
    """
    key = mx.random.key(length)
    if stage.is_first:
        return mx.random.randint(0, stage.vocab_size, (1, length), key=key)
    width = stage.input_width(dtype)
    return mx.random.normal((1, length, width), key=key).astype(dtype)
