"""Runs a model without weights, and records what each layer reads and stores.

Tensors on PyTorch's meta device have shapes and an autograd graph but no data, so a model of any
size runs in a moment. Each layer's output is detached before the next layer sees it. Walking a
layer's graph backward therefore ends at its own input, unless it also reads an earlier result.
"""

from collections.abc import Iterable
from contextlib import ExitStack
from typing import Any, NamedTuple, cast

import torch
from torch import nn
from torch.fx.experimental import _config as fx_config

from pxd.backends.torch.attention import AttentionParams, TransformersCacheShim, attention_backend
from pxd.backends.torch.attention_kernels import causal_attention
from pxd.backends.torch.cache_ids import indexer_cache_id
from pxd.backends.torch.kv_cache import KVShape
from pxd.backends.torch.recurrent import LayerState, Mixer, MixerCache, get_cache_parameter
from pxd.backends.torch.sparse import Indexer

DRY_RUN_TOKENS = 3


class RecordingAttention(TransformersCacheShim):
    """The `AttentionBackend` of a dry run. It computes one sequence, and records what layers store.

    Attributes:
        shapes: The shape of one token's KV, by cache id.
        params: The parameters of each attention layer.
        states: The state of each recurrent layer.
    """

    def __init__(self) -> None:
        self.shapes: dict[int, KVShape] = {}
        self.params: dict[int, AttentionParams] = {}
        self.states: dict[int, LayerState] = {}
        self._kv: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}

    def update(
        self, keys: torch.Tensor, values: torch.Tensor, layer: int, *_args: Any, **_kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """See `AttentionBackend.update` for shapes and dtypes."""
        self.shapes[layer] = KVShape(keys.shape[1], keys.shape[3], values.shape[3])
        self._kv[layer] = keys, values
        return keys, values

    def attend(self, layer: int, queries: torch.Tensor, params: AttentionParams) -> torch.Tensor:
        """See `AttentionBackend.attend` for shapes and dtypes."""
        self.params[layer] = params
        keys, values = params.expand_kv(*self._kv[layer])
        return causal_attention(queries, keys, values, params)[0].transpose(0, 1)

    def run_mixer(self, layer: int, mixer: Mixer, hidden: torch.Tensor) -> torch.Tensor:
        """See `AttentionBackend.run_mixer` for shapes and dtypes."""
        if layer in self.states:
            raise ValueError(f"layer {layer} has several recurrent parts")
        return mixer(hidden, MixerCache(self.states.setdefault(layer, {})))

    def run_indexer(self, layer: int, indexer: Indexer, num_tokens: int) -> torch.Tensor:
        """See `AttentionBackend.run_indexer` for shapes and dtypes."""

        def store(keys: torch.Tensor) -> torch.Tensor:
            self.shapes[indexer_cache_id(layer)] = KVShape(1, keys.shape[2], value_dim=0)
            return keys

        return indexer(slice(0, num_tokens), num_tokens, store)


class LayerTrace:
    """Records the order in which modules run, and the dependencies between layers."""

    def __init__(self) -> None:
        self.called_layers: list[nn.Module] = []
        self.layer_outputs: list[torch.Tensor] = []
        self.output_tuple_length = 0  # stays 0 if layers return a bare tensor
        self.num_layers_before: dict[nn.Module, int] = {}  # at the first call of each module
        self._leaves: dict[torch.Tensor, int] = {}  # detached input -> the layer that gets it

    def after_layer(self, layer: nn.Module, _args: Any, output: Any) -> Any:
        """Record a layer's output, and pass a detached tensor on in its place. A forward hook."""
        self.output_tuple_length = 0 if isinstance(output, torch.Tensor) else len(output)
        hidden = output[0] if self.output_tuple_length else output
        self.called_layers.append(layer)
        self.layer_outputs.append(hidden)
        detached = self._detach_as_input(hidden, len(self.called_layers))
        return (detached, *output[1:]) if self.output_tuple_length else detached

    def after_outer_module(self, module: nn.Module, _args: Any, output: Any) -> Any:
        """Record when a module outside the layers runs. A forward hook.

        An embedding's output counts as an input of layer 0. Returning None keeps the output.
        """
        self.num_layers_before.setdefault(module, len(self.called_layers))
        return self._detach_as_input(output, 0) if isinstance(module, nn.Embedding) else None

    def _detach_as_input(self, tensor: torch.Tensor, consumer: int) -> torch.Tensor:
        leaf = tensor.detach().requires_grad_()
        self._leaves[leaf] = consumer
        return leaf

    def find_source_layers(self, result: torch.Tensor) -> set[int]:
        """Return the layers from whose detached inputs `result`, of any shape, is computed."""
        source_layers: set[int] = set()
        # Walk the autograd graph backward. The node of a leaf tensor has it as `variable`.
        stack = [result.grad_fn]
        seen = set()
        while stack:
            node = stack.pop()
            if node is None or node in seen:
                continue
            seen.add(node)
            variable = getattr(node, "variable", None)
            if variable in self._leaves:
                source_layers.add(self._leaves[variable])
            stack.extend(following for following, _ in node.next_functions)
        return source_layers


class DryRun(NamedTuple):
    trace: LayerTrace
    backend: RecordingAttention
    logits: torch.Tensor


def run_without_weights(
    model: nn.Module, layers: nn.ModuleList, outer_modules: Iterable[nn.Module]
) -> DryRun:
    """Run a model on the meta device, and trace its decoder `layers` and its `outer_modules`."""
    trace = LayerTrace()
    backend = RecordingAttention()
    tokens = torch.zeros(1, DRY_RUN_TOKENS, dtype=torch.long, device="meta")
    positions = torch.arange(DRY_RUN_TOKENS, device="meta")[None]
    with ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_hook(trace.after_layer))
        for module in outer_modules:
            hooks.enter_context(module.register_forward_hook(trace.after_outer_module))
        # Some indexers select by a mask, whose values a dry run does not know.
        all_selected = cast(Any, fx_config).patch(meta_nonzero_assume_all_nonzero=True)
        with torch.enable_grad(), attention_backend(backend), all_selected:
            cache = {get_cache_parameter(model): backend}
            output = model(input_ids=tokens, position_ids=positions, use_cache=True, **cache)
    return DryRun(trace, backend, output.logits)
