"""Runs batches on PyTorch, with transformers' model code and pxd's paged attention."""

from contextlib import AbstractContextManager
from functools import partial

from pxd.backends.torch.device import wait_for_stream
from pxd.backends.torch.kv_cache import TorchKVCache
from pxd.backends.torch.ops import TorchOps
from pxd.backends.torch.paged_attention import PagedAttention
from pxd.backends.torch.stage import TorchStage
from pxd.backends.torch.tensors import from_wire, to_wire
from pxd.backends.torch.vision_encoder import TorchVisionEncoder
from pxd.models.vision import Vision
from pxd.wire import DType
from pxd.worker.runner import ForwardBatch, ForwardOutput, RunnerConfig


class TorchRunner:
    """Implements `pxd.worker.runner.ModelRunner`."""

    def __init__(
        self,
        stage: TorchStage,
        kv_cache: TorchKVCache,
        scratch_bytes: int,
        vision: Vision | None = None,
        vision_encoder: TorchVisionEncoder | None = None,
    ) -> None:
        """Wrap a loaded stage. Images need `vision`, and on a first stage `vision_encoder`."""
        self._scratch_bytes = scratch_bytes
        self._vision = vision
        self.stage = stage
        self.kv_cache = kv_cache
        self.ops = TorchOps(stage.device)
        # No `max_model_len`: transformers also computes positions beyond the trained context.
        self.config = RunnerConfig(
            first=stage.is_first,
            last=stage.is_last,
            vocab_size=stage.vocab_size,
            hidden_bytes=stage.output_width * stage.dtype.itemsize,
            takes_images=vision is not None,
            encode_image=vision_encoder.encode if vision_encoder else None,
            wait_for_device=partial(wait_for_stream, stage.device),
        )

    def input_width(self, _dtype: DType) -> int:
        return self.stage.input_width

    def forward(self, batch: ForwardBatch) -> ForwardOutput:
        """Return hidden states ``(tokens, hidden)`` in the model's dtype, or float logits
        ``(samples, vocab)``."""
        stage = self.stage
        paged = PagedAttention(self.kv_cache, batch, self._scratch_bytes, self._vision)
        inputs = from_wire(batch.inputs, paged.body, stage.device)
        output = stage.forward(inputs, paged.positions, paged, paged.logits_indices, batch.images)
        # Requests for embeddings (`pooled`) also need the hidden states after the final norm.
        if not batch.pooled or stage.final_hidden is None:
            return ForwardOutput(output)
        by_row = stage.final_hidden.split([row.num_tokens for row in batch.rows])
        normed = {
            index: by_row[index].float().cpu().numpy()
            for index, row in enumerate(batch.rows)
            if row.request_id in batch.pooled
        }
        return ForwardOutput(output, normed)

    to_wire = staticmethod(to_wire)

    def skip_to(self, layer: int) -> None:
        self.stage.skip_to(layer)

    def deterministic(self) -> AbstractContextManager[None]:
        """Fix the number of threads within the context, so that results are reproducible."""
        return self.stage.threads.fixed()
