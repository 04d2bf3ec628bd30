"""Applies `BatchImages` to the forward passes of mlx-lm's models, which know only text.

Hooks are in place only during a pass that needs them, so text runs on mlx-lm's code alone.

Images change up to three things, each with its own hooks:

- Embeddings: the vision encoder's output replaces that of the image's placeholder tokens. With
  *DeepStack*, further embeddings are added to the outputs of the first layers.
- Rotation: with *M-RoPE*, a token has three positions: time, row and column.
- Masks: in some layers, the tokens of an image attend to each other in both directions.

A hook is called as ``hook(original_call, *args, **kwargs)``.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import mlx.core as mx
import mlx.nn as nn
import numpy as np
from mlx_lm.models.base import create_causal_mask

from pxd.backends.mlx.config import get_rope_parameters, get_text_config
from pxd.backends.mlx.hooks import add_hook
from pxd.backends.mlx.passes import RowChunk
from pxd.backends.mlx.split.layers import LayerProxy
from pxd.executors.protocol import ModelRefused
from pxd.models.config import Config
from pxd.models.families.record import VisionTraits
from pxd.models.vision import Vision
from pxd.worker.batch_images import BatchImages
from pxd.worker.runner import Indices

Call = Callable[..., Any]
Hooks = Iterator[tuple[nn.Module, Call]]

_STATIC_ROPES = frozenset({"default", "mrope", "linear", "llama3", "yarn"})


class ImageHooks:
    """Finds the modules of a stage that images affect, and hooks them for a forward pass."""

    def __init__(
        self, model: nn.Module, layer_range: range, vision: Vision, config: Config, dtype: mx.Dtype
    ) -> None:
        """Find the modules to hook in `layer_range`. Raises `ModelRefused`."""
        text_config = get_text_config(config)
        all_layers = [layer.layer if type(layer) is LayerProxy else layer for layer in model.layers]
        self._layers = all_layers[layer_range.start : layer_range.stop]
        self.embedding = model.language_model.model.embed_tokens
        scale = text_config["hidden_size"] ** 0.5 if vision.traits.scales_embeddings else 1.0
        self.embedding_scale = float(mx.array(scale, dtype))
        """What the model multiplies its embeddings with."""
        self._pad_token = text_config.get("pad_token_id") or 0
        attentions = [layer.self_attn for layer in self._layers if "self_attn" in layer]
        self._bidirectional_attentions = [
            attention
            for attention in attentions
            if vision.is_bidirectional(sliding=getattr(attention, "is_sliding", False))
        ]
        self._ropes = [attention.rope for attention in attentions if vision.mrope]
        if self._ropes:
            rotary = get_rope_parameters(text_config, "full_attention") or {}
            if (scaling := rotary.get("rope_type", "default")) not in _STATIC_ROPES:
                raise ModelRefused(f"its rope of type {scaling!s:.40} cannot place images")
            self._mrope_axis_by_column = _assign_mrope_axes(
                vision.traits, rotary.get("mrope_section"), self._ropes[0].dims // 2
            )

    def replace_image_tokens(self, tokens: mx.array, images: BatchImages) -> mx.array:
        """Replace image tokens in int32 ``(tokens,)`` with padding.

        Gemma 4 makes an image's per-layer inputs from the padding token.
        """
        is_image: np.ndarray = np.isin(np.arange(tokens.size), images.indices)
        return mx.where(mx.array(is_image), self._pad_token, tokens)

    @contextmanager
    def install(self, images: BatchImages, chunks: Sequence[RowChunk]) -> Iterator[None]:
        """Install the hooks for one forward pass: of one chunk, or of decodes in this order."""
        # Both are (rows, n): each token's index in the batch, and its position in its request.
        indices = np.array([range(chunk.start, chunk.end) for chunk in chunks])
        positions = indices + np.array([[chunk.position - chunk.start] for chunk in chunks])
        with ExitStack() as undo:
            for module, hook in (
                *self._make_embedding_hooks(images, indices),
                *self._make_rope_hooks(images, indices, positions),
                *self._make_mask_hooks(images, indices, positions),
            ):
                undo.callback(add_hook(module, hook))
            yield

    def _make_embedding_hooks(self, images: BatchImages, indices: Indices) -> Hooks:
        """Yield hooks that insert image embeddings, and add DeepStack's after the first layers."""
        is_image = np.isin(indices, images.indices)
        if images.embeddings is None or not is_image.any():
            return
        image_slots = tuple(map(mx.array, np.nonzero(is_image)))
        image_embeddings, *deepstack = mx.array(
            images.embeddings[:, np.searchsorted(images.indices, indices[is_image])]
        )
        if len(deepstack) > len(self._layers):
            raise ValueError(f"the first stage needs {len(deepstack)} layers for DeepStack")

        def insert_embeddings(call: Call, ids: mx.array) -> mx.array:
            embeddings = call(ids)
            # The model scales embeddings next, but those of images are final already.
            embeddings[image_slots] = (image_embeddings / self.embedding_scale).astype(
                embeddings.dtype
            )
            return embeddings

        def add_deepstack(rows: mx.array, call: Call, *args: Any, **kwargs: Any) -> mx.array:
            hidden = call(*args, **kwargs)
            return hidden.at[image_slots].add(rows.astype(hidden.dtype))

        yield self.embedding, insert_embeddings
        yield from zip(
            self._layers, (partial(add_deepstack, rows) for rows in deepstack), strict=False
        )

    def _make_rope_hooks(self, images: BatchImages, indices: Indices, positions: Indices) -> Hooks:
        """Yield hooks that rotate by M-RoPE positions, if those differ from the plain ones."""
        if images.rope_positions is None:
            return
        rope_positions = images.rope_positions[:, indices].astype(np.int32)
        shifts = rope_positions - positions
        if not self._ropes or not shifts.any():
            return
        hook: Call
        # `shifts` is (3 axes, rows, n). In text after images, each row has one shift for all axes
        # and tokens, so the plain rope only needs another offset.
        has_one_shift_per_row = (shifts == shifts[:1, :, :1]).all()
        if has_one_shift_per_row:
            # The rotary position of each row's first token.
            starts = (
                mx.array(rope_positions[0, :, 0])
                if len(indices) > 1
                else int(rope_positions[0, 0, 0])
            )
            hook = partial(_rotate_from, starts)
        else:
            hook = partial(
                _rotate_by_axes, mx.array(rope_positions.reshape(3, -1)), self._mrope_axis_by_column
            )
        yield from ((rope, hook) for rope in self._ropes)

    def _make_mask_hooks(self, images: BatchImages, indices: Indices, positions: Indices) -> Hooks:
        """Yield hooks that let an image's tokens attend to its later tokens, too."""
        if images.attention_ends is None or (images.attention_ends[indices] == positions).all():
            return
        # Decodes never look ahead, so this pass has a single row.
        [row_positions] = positions
        [ends] = images.attention_ends[indices]
        if ends.max() > row_positions[-1]:
            raise ValueError("a pass ends within an image whose tokens attend to each other")
        # (queries, keys): true where the key comes after the query, within the same image.
        lookahead_mask = mx.array(
            (row_positions[:, None] < row_positions) & (row_positions <= ends[:, None])
        )

        def attend(call: Call, x: mx.array, mask: Any, *args: Any, **kwargs: Any) -> Any:
            if not isinstance(mask, mx.array):
                mask = create_causal_mask(len(row_positions), int(row_positions[0]))
            # The pass's own keys are the last. A window limits only how far tokens look back.
            widened = mask | mx.pad(
                lookahead_mask, [(0, 0), (mask.shape[-1] - len(row_positions), 0)]
            )
            return call(x, widened, *args, **kwargs)

        yield from ((attention, attend) for attention in self._bidirectional_attentions)


def _assign_mrope_axes(
    traits: VisionTraits, sections: Sequence[int] | None, num_pairs: int
) -> Indices:
    """Return the axis by which each column rotates, ``(2 * pairs,)``: 0 time, 1 row, 2 column.

    Qwen2-VL gives each axis a section of the frequencies, and its successors interleave them.
    The sections [3, 2, 2] give the pairs 0 0 0 1 1 2 2, or interleaved 0 1 2 0 1 2 0.
    """
    sections = sections or traits.mrope_section
    if not traits.interleaves_mrope:
        axes = np.repeat(np.arange(len(sections)) % 3, sections)
    else:
        axes = np.zeros(num_pairs, np.int64)
        for axis in (1, 2):
            axes[axis : 3 * sections[axis] : 3] = axis
    if len(axes) != num_pairs:
        raise ModelRefused(f"its mrope_section does not add up to {num_pairs}")
    # A pair is the columns i and i + pairs.
    return np.tile(axes, 2)


def _rotate_from(starts: int | mx.array, rope: Call, x: mx.array, **_: Any) -> mx.array:
    return rope(x, offset=starts)


def _rotate_by_axes(
    positions: mx.array, axes: Indices, rope: Call, x: mx.array, **_: Any
) -> mx.array:
    """M-RoPE of float ``(batch, heads, n, head_dim)`` at int32 `positions` ``(3, batch * n)``.

    The model's own `rope` rotates by each axis in turn, with every token as a sequence of its own,
    so any scaling is that of text.
    """
    batch, heads, count, head_dim = x.shape
    per_token = x.swapaxes(1, 2).reshape(-1, heads, 1, head_dim)
    time, row, column = (rope(per_token, offset=offsets) for offsets in positions)
    axis = mx.array(np.pad(axes, (0, head_dim - len(axes))))
    rotated = mx.where(axis == 1, row, mx.where(axis == 2, column, time))
    return rotated.reshape(batch, count, heads, head_dim).swapaxes(1, 2)
