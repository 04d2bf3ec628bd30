"""Gives pipeline stages to a model whose code in SGLang has none, such as Qwen3-Next.

Such a model builds all of its layers, and always computes from embeddings to logits. `with_stages`
makes a subclass that differs in three ways:

1. It builds only the layers of this process's stage.
2. It passes the hidden states of the previous stage to the model in place of embeddings.
3. Unless the stage is the last, it leaves out the final norm and `lm_head`.

That is right only if the model does not scale its embeddings, and if nothing but hidden states
passes between its layers. `scripts/check architectures sglang` shows whether that holds.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

from torch import Tensor, nn

from pxd.backends.sglang import patches


def with_stages(model_class: Any) -> type:
    """Return SGLang's `model_class` if it has stages, and otherwise a subclass that has them.

    The subclass has the same name, because SGLang chooses its settings for a model by that name.
    """
    if "pp_proxy_tensors" in inspect.signature(model_class.forward).parameters:
        return model_class
    attributes = {"model_module": model_class.__module__}
    return type(model_class.__name__, (_Stage, model_class), attributes)


class _StageLayers(nn.ModuleList):
    """The layers of one stage, in place of the list of all layers.

    Their parameters are named by the layers' numbers in the whole model, as in the checkpoint. But
    the model's loop over its layers counts from 0, and sees only the first `num_active`.
    """

    def __init__(self, layers: nn.ModuleList, start: int) -> None:
        super().__init__()
        self.start = start
        self.num_active = len(layers)
        for index, layer in enumerate(layers, start):
            self.add_module(str(index), layer)

    def __len__(self) -> int:
        return self.num_active

    def __iter__(self) -> Iterator[nn.Module]:
        return islice(self.children(), self.num_active)

    def __getitem__(self, index: Any) -> Any:
        return [*self][index]


def _make_stage_layers(
    num_layers: int, make_layer: Callable[..., Any], prefix: str
) -> _StageLayers:
    """Replace SGLang's `make_layers`, and build only the layers of this stage.

    SGLang can do that itself only for a model that declares what crosses its cuts. So it is given
    the stage's layers as if they were a whole model.
    """
    from sglang.srt.distributed import get_pp_indices
    from sglang.srt.layers.utils.layer_list import make_layers
    from sglang.srt.runtime_context import get_parallel

    start, end = get_pp_indices(num_layers, get_parallel().pp_rank, get_parallel().pp_size)
    # Quantization settings name modules by their `prefix`, with the number in the whole model.
    layers = make_layers(
        end - start, lambda idx, **_: make_layer(idx=start + idx, prefix=f"{prefix}.{start + idx}")
    )
    return _StageLayers(layers, start)


class _AddResidual(nn.Module):
    """Replaces the final norm, which in SGLang also adds the last layer's residual."""

    def forward(self, hidden: Tensor, residual: Tensor | None = None) -> Any:
        return hidden if residual is None else (hidden + residual, None)


class _Stage(nn.Module):
    """Precedes SGLang's class among the bases of the subclass, so `super()` is that class."""

    model_module: str  # where SGLang's class is defined
    model: Any  # its embedding, layers and final norm

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        from sglang.srt.runtime_context import get_parallel

        group = get_parallel().pp_group
        was_first_rank = group.is_first_rank
        was_last_rank = group.is_last_rank
        # The model's constructor asserts that it is the only stage, so pretend that meanwhile.
        group.is_first_rank = group.is_last_rank = True
        with patches.override_make_layers(self.model_module, _make_stage_layers):
            super().__init__(*args, **kwargs)
        group.is_first_rank = was_first_rank
        group.is_last_rank = was_last_rank
        self.pp_group = group
        self.model.end_layer = self.model.layers.start + len(self.model.layers)

    def load_weights(self, weights: Iterable[tuple[str, Tensor]]) -> None:
        super().load_weights(weights)
        # Not before: the stage's files may hold the embedding, and the model would then need it.
        if not self.pp_group.is_first_rank:
            self.model.embed_tokens = None

    def forward(
        self, input_ids: Tensor, positions: Tensor, forward_batch: Any, pp_proxy_tensors: Any = None
    ) -> Any:
        """Return logits on the last stage, and otherwise `PPProxyTensors` with hidden states.

        Hidden states are ``(tokens, hidden)``, and include the residual.
        """
        from sglang.srt.model_executor.forward_batch_info import PPProxyTensors

        body = self.model
        # Validation ends the stage early by lowering `end_layer`.
        body.layers.num_active = body.end_layer - body.layers.start
        embeddings = None if self.pp_group.is_first_rank else pp_proxy_tensors["hidden_states"]
        inputs = input_ids, positions, forward_batch, embeddings
        if self.pp_group.is_last_rank:
            return super().forward(*inputs)
        final_norm = body.norm
        body.norm = _AddResidual()
        try:
            return PPProxyTensors({"hidden_states": body(*inputs)})
        finally:
            body.norm = final_norm
