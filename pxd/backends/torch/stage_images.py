"""Applies a batch's `BatchImages` to a forward pass of transformers' model.

`PagedAttention` handles the attention within an image.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn

from pxd.backends.torch.tensors import upload
from pxd.worker.batch_images import BatchImages


@contextmanager
def apply_images(
    images: BatchImages, model: Any, layers: Mapping[int, nn.Module], kwargs: dict[str, Any]
) -> Iterator[None]:
    """Apply `images` to the forward pass that runs within the context.

    This changes the pass's `kwargs` in place. The first set of image embeddings replaces the token
    embeddings. Further sets (DeepStack) are added to the outputs of the first `layers`.
    """
    device = kwargs["position_ids"].device
    text = model.config.get_text_config()
    if images.rope_positions is not None:
        # M-RoPE has three positions per token (time, row, column): ``(3, 1, tokens)``.
        kwargs["position_ids"] = upload([images.rope_positions], device)[0][:, None]
    with ExitStack() as hooks:
        if images.embeddings is not None:
            indices, embeddings = upload([images.indices, images.embeddings], device)
            if getattr(text, "hidden_size_per_layer_input", 0):
                # Gemma 4 gives an image's tokens the per-layer inputs of the padding token.
                kwargs["input_ids"] = kwargs["input_ids"].index_fill(1, indices, text.pad_token_id)
            replace = partial(_replace_tokens, indices, embeddings[0])
            hooks.enter_context(model.get_input_embeddings().register_forward_hook(replace))
            for layer, deepstack in zip(layers.values(), embeddings[1:], strict=False):
                add = partial(_add_to_tokens, indices, deepstack)
                hooks.enter_context(layer.register_forward_hook(add))
        yield


def _replace_tokens(
    indices: torch.Tensor, rows: torch.Tensor, _module: Any, _args: Any, output: torch.Tensor
) -> None:
    """Overwrite the tokens `indices` of ``(1, tokens, hidden)`` with `rows` ``(n, hidden)``."""
    output.index_copy_(1, indices, rows[None].to(output.dtype))


def _add_to_tokens(
    indices: torch.Tensor, rows: torch.Tensor, _module: Any, _args: Any, output: torch.Tensor
) -> None:
    """Add `rows` in place, because the stage may have captured this very tensor as its output."""
    output.index_add_(1, indices, rows[None].to(output.dtype))
