"""Runs a model from `partial_model.py` as one pipeline stage.

Stages exchange one flat vector per token. Usually that is the hidden state, with two exceptions:

- Models with several residual streams send all of them, side by side.
- Gemma 4 has an extra embedding for each layer, which the first stage computes. Those of the
  remaining layers are appended: [hidden state | input of layer `end` | input of `end` + 1 | …].
"""

from contextlib import nullcontext
from typing import Any

import torch
import torch.nn.functional as F

from pxd.backends.torch.attention import AttentionBackend, attention_backend
from pxd.backends.torch.partial_model import SkippedLayer, StageBoundary
from pxd.backends.torch.recurrent import get_cache_parameter
from pxd.backends.torch.split import TorchSplitPlan
from pxd.backends.torch.stage_images import apply_images
from pxd.worker.batch_images import BatchImages
from pxd.worker.loading.model_files import check_skip
from pxd.worker.loading.threads import ThreadCount, adaptive_threads


class TorchStage:
    """Layers [start, end) with their weights; the first stage has the embedding, the last
    `lm_head`."""

    def __init__(self, model: Any, plan: TorchSplitPlan, start: int, end: int) -> None:
        self.model = model
        self.is_first = start == 0
        self.is_last = end == plan.num_layers
        self.hidden_size = plan.hidden_size
        self.vocab_size = plan.vocab_size
        self.input_width = plan.get_boundary_width(start)
        self.output_width = plan.get_boundary_width(end)
        self.per_layer_input_size = plan.per_layer_input_size
        self.kv_shapes = plan.get_kv_shapes(start, end)
        self._stream_size = plan.hidden_shape[-1]
        self.dtype: torch.dtype = model.config.dtype  # Some weights may be kept in float32.
        self.device: torch.device = model.device
        self.state_layout = plan.get_state_layout(start, end, self.dtype)
        self._boundary: StageBoundary = model.stage_boundary
        self._plan = plan
        self._start = start
        self._end = end
        self.loaded_layers = {index: self._boundary.layers[index] for index in range(start, end)}
        self.threads = ThreadCount(torch.get_num_threads())
        self.final_hidden: torch.Tensor | None = None
        """The input of `lm_head` in the latest pass, ``(n, hidden)``; None if unknown."""

    def skip_to(self, first_layer: int) -> None:
        """Run only the stage's layers from `first_layer` on. Raises `ExecutorError`."""
        check_skip(self._plan.splits, self._start, self._end, first_layer)
        self.input_width = self._plan.get_boundary_width(first_layer)
        for index, layer in self.loaded_layers.items():
            if index < first_layer:
                layer = SkippedLayer(layer, self._boundary, self._plan.output_tuple_length)
            self._boundary.layers[index] = layer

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
        if self.is_first:
            kwargs["input_ids"] = inputs[None].long()
        else:
            hidden = inputs[None].to(self.dtype)
            if self.per_layer_input_size:
                hidden, received_inputs = hidden.tensor_split([self._stream_size], dim=2)
                kwargs["per_layer_inputs"] = self._pad_per_layer_inputs(received_inputs)
            self._boundary.incoming = hidden.unflatten(2, self._plan.hidden_shape)
            # This bypasses the embedding. The stage's first layer gets `incoming` instead.
            kwargs["inputs_embeds"] = hidden[..., : self._stream_size]
        if not self.is_last:
            kwargs["logits_to_keep"] = 1  # They are unused, but 0 would mean all positions.
        use_cache = backend is not None
        image_hooks = (
            apply_images(images, self.model, self.loaded_layers, kwargs)
            if images
            else nullcontext()
        )
        with (
            torch.inference_mode(),
            attention_backend(backend),
            adaptive_threads(self.threads, torch.set_num_threads),
            image_hooks,
        ):
            kwargs[get_cache_parameter(self.model)] = backend
            logits = self.model(**kwargs, use_cache=use_cache).logits
        outgoing = self._boundary.outgoing
        per_layer_inputs = self._boundary.per_layer_inputs
        self._boundary.incoming = self._boundary.outgoing = self._boundary.per_layer_inputs = None
        if self.is_last:
            self.final_hidden = None if outgoing is None else outgoing[0]
            return logits[0]
        if outgoing is None:
            raise RuntimeError("the model did not call the last layer of this stage")
        if per_layer_inputs is not None:
            remaining_inputs = per_layer_inputs[:, :, self._end :].flatten(2)
            outgoing = torch.cat([outgoing, remaining_inputs], dim=2)
        return outgoing[0].flatten(1).to(self.dtype)

    def _pad_per_layer_inputs(self, received: torch.Tensor) -> torch.Tensor:
        """Return ``(1, n, all layers, size)``, with zeros for the layers of earlier stages."""
        num_missing = self._plan.num_layers * self.per_layer_input_size - received.shape[2]
        return F.pad(received, (num_missing, 0)).unflatten(2, (-1, self.per_layer_input_size))
