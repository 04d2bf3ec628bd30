"""Applies `BatchImages` to the forward passes of mlx-lm's models, which know only text.

Hooks are in place only during a pass that needs them, so text runs on mlx-lm's code alone.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import mlx.core as mx
import mlx.nn as nn
import numpy as np
from mlx_lm.models.base import create_causal_mask

from pxd.executors.batch_images import BatchImages
from pxd.executors.mlx.config import rotary_of, text_of
from pxd.executors.mlx.hooks import add_hook
from pxd.executors.mlx.layers import Standin
from pxd.executors.mlx.passes import RowChunk
from pxd.executors.protocol import ModelRefused
from pxd.executors.runner import Indices
from pxd.models.config import Config
from pxd.models.families.record import VisionTraits
from pxd.models.vision import Vision

Call = Callable[..., Any]
Hooks = Iterator[tuple[nn.Module, Call]]

_STATIC_ROPES = frozenset({"default", "mrope", "linear", "llama3", "yarn"})


class ImageEffects:
    """The modules of a loaded stage that images act on."""

    def __init__(
        self, model: nn.Module, own: range, vision: Vision, config: Config, dtype: mx.Dtype
    ) -> None:
        """`own` are the stage's layers. Raises `ModelRefused`."""
        text = text_of(config)
        every = [layer.layer if type(layer) is Standin else layer for layer in model.layers]
        self._layers = every[own.start : own.stop]
        self.embedding = model.language_model.model.embed_tokens
        root = text["hidden_size"] ** 0.5 if vision.traits.scales_embeddings else 1.0
        self.embedding_scale = float(mx.array(root, dtype))
        """What the model multiplies its embeddings with."""
        self._pad_token = text.get("pad_token_id") or 0
        attentions = [layer.self_attn for layer in self._layers if "self_attn" in layer]
        self._bidirectional = [
            each
            for each in attentions
            if vision.is_bidirectional(sliding=getattr(each, "is_sliding", False))
        ]
        self._ropes = [each.rope for each in attentions if vision.mrope]
        if self._ropes:
            rotary = rotary_of(text, "full_attention") or {}
            if (scaling := rotary.get("rope_type", "default")) not in _STATIC_ROPES:
                raise ModelRefused(f"its rope of type {scaling!s:.40} cannot place images")
            self._axes = _mrope_axes(
                vision.traits, rotary.get("mrope_section"), self._ropes[0].dims // 2
            )

    def without_placeholders(self, tokens: mx.array, images: BatchImages) -> mx.array:
        """Replace the images' tokens in int32 ``(tokens,)`` with padding, from which Gemma 4 makes
        their per-layer inputs."""
        is_image = np.isin(np.arange(tokens.size), images.indices)
        return mx.where(mx.array(is_image), self._pad_token, tokens)

    @contextmanager
    def applied(self, images: BatchImages, chunks: Sequence[RowChunk]) -> Iterator[None]:
        """Meanwhile, the stage may run one pass: of a chunk, or of decodes in this order."""
        tokens = np.array([range(chunk.start, chunk.end) for chunk in chunks])
        positions = tokens + np.array([[chunk.position - chunk.start] for chunk in chunks])
        with ExitStack() as undo:
            for module, hook in (
                *self._embedding_hooks(images, tokens),
                *self._rope_hooks(images, tokens, positions),
                *self._mask_hooks(images, tokens, positions),
            ):
                undo.callback(add_hook(module, hook))
            yield

    def _embedding_hooks(self, images: BatchImages, tokens: Indices) -> Hooks:
        at = np.isin(tokens, images.indices)
        if images.embeddings is None or not at.any():
            return
        where = tuple(map(mx.array, np.nonzero(at)))
        first, *deep = mx.array(images.embeddings[:, np.searchsorted(images.indices, tokens[at])])
        if len(deep) > len(self._layers):
            raise ValueError(f"the first stage needs {len(deep)} layers for DeepStack")

        def replace(call: Call, ids: mx.array) -> mx.array:
            embeddings = call(ids)
            embeddings[where] = (first / self.embedding_scale).astype(embeddings.dtype)
            return embeddings

        def add(rows: mx.array, call: Call, *args: Any, **kwargs: Any) -> mx.array:
            hidden = call(*args, **kwargs)
            return hidden.at[where].add(rows.astype(hidden.dtype))

        yield self.embedding, replace
        yield from zip(self._layers, (partial(add, rows) for rows in deep), strict=False)

    def _rope_hooks(self, images: BatchImages, tokens: Indices, positions: Indices) -> Hooks:
        if images.rope_positions is None:
            return
        wanted = images.rope_positions[:, tokens].astype(np.int32)
        shifts = wanted - positions
        if not self._ropes or not shifts.any():
            return
        hook: Call
        if (shifts == shifts[:1, :, :1]).all():  # text after images
            starts = mx.array(wanted[0, :, 0]) if len(tokens) > 1 else int(wanted[0, 0, 0])
            hook = partial(_rotate_from, starts)
        else:
            hook = partial(_rotate_by_axes, mx.array(wanted.reshape(3, -1)), self._axes)
        yield from ((rope, hook) for rope in self._ropes)

    def _mask_hooks(self, images: BatchImages, tokens: Indices, positions: Indices) -> Hooks:
        if images.attention_ends is None or (images.attention_ends[tokens] == positions).all():
            return
        [own], [ends] = positions, images.attention_ends[tokens]
        if ends.max() > own[-1]:
            raise ValueError("a pass ends within an image whose tokens attend to each other")
        ahead = mx.array((own[:, None] < own) & (own <= ends[:, None]))

        def attend(call: Call, x: mx.array, mask: Any, *args: Any, **kwargs: Any) -> Any:
            if not isinstance(mask, mx.array):
                mask = create_causal_mask(len(own), int(own[0]))
            # The pass's own keys are the last. A window limits only how far tokens look back.
            widened = mask | mx.pad(ahead, [(0, 0), (mask.shape[-1] - len(own), 0)])
            return call(x, widened, *args, **kwargs)

        yield from ((attention, attend) for attention in self._bidirectional)


def _mrope_axes(traits: VisionTraits, sections: Sequence[int] | None, pairs: int) -> Indices:
    """Which of time, row and column (0, 1, 2) turns each of the rotated columns, ``(2 * pairs,)``.
    Qwen2-VL gives each a section of the frequencies, and its successors interleave them."""
    sections = sections or traits.mrope_section
    if not traits.interleaves_mrope:
        axes = np.repeat(np.arange(len(sections)) % 3, sections)
    else:
        axes = np.zeros(pairs, np.int64)
        for axis in (1, 2):
            axes[axis : 3 * sections[axis] : 3] = axis
    if len(axes) != pairs:
        raise ModelRefused(f"its mrope_section does not add up to {pairs}")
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
    batch, heads, count, size = x.shape
    apart = x.swapaxes(1, 2).reshape(-1, heads, 1, size)
    time, row, column = (rope(apart, offset=each) for each in positions)
    axis = mx.array(np.pad(axes, (0, size - len(axes))))
    rotated = mx.where(axis == 1, row, mx.where(axis == 2, column, time))
    return rotated.reshape(batch, count, heads, size).swapaxes(1, 2)
