"""Applies a batch's `BatchImages` to a forward pass of transformers' model.

`PagedAttention` handles the attention within an image.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn

from pxd.executors.batch_images import BatchImages
from pxd.executors.torch.tensors import upload


@contextmanager
def images_applied(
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
            changes = [(model.get_input_embeddings(), torch.Tensor.index_copy_)]
            changes += [(layer, torch.Tensor.index_add_) for layer in layers.values()]
            # Not strict: only as many modules get a hook as there are sets of embeddings.
            for (module, change), rows in zip(changes, embeddings, strict=False):
                hook = partial(_change_output, change, indices, rows)
                hooks.enter_context(module.register_forward_hook(hook))
        yield


def _change_output(
    change: Any, indices: torch.Tensor, rows: torch.Tensor, _module: Any, _args: Any, output: Any
) -> None:
    """Change the tokens `indices` of float ``(1, tokens, hidden)`` by `rows` ``(n, hidden)``. In
    place, so that it also holds for the output that the stage has captured."""
    change(output, 1, indices, rows[None].to(output.dtype))
