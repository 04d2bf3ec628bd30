"""Runs a quantised decoder layer on a CPU as two ONNX graphs, before and after attention."""

from typing import Any

import torch
from torch import nn

from pxd.executors.torch.attention import Manner
from pxd.executors.torch.graph import Graph
from pxd.executors.torch.packed import OnCpu, fit_together


def fits(layer: Any) -> bool:
    """Whether a layer of one of the families in `fused` can be computed so."""
    weights = [module.weight for module in layer.modules() if isinstance(module, nn.Linear)]
    packed = [weight.stored for weight in weights if isinstance(weight, OnCpu)]
    alike = layer.mlp.config.hidden_act == "silu" and len(packed) == len(weights)
    return alike and fit_together(*packed)


class PackedLayer:
    """Takes the place of a layer's `forward`."""

    def __init__(self, layer: Any, manner: Manner) -> None:
        own = layer.self_attn
        self._layer, self._numbers, self._manner = own.layer_idx, own.head_dim, manner
        graph = Graph("hidden", "cosines", "sines")
        given = _normed(graph, "hidden", layer.input_layernorm)
        turned = []
        for project, norm in ((own.q_proj, "q_norm"), (own.k_proj, "k_norm")):
            heads = _heads(graph, _product(graph, given, project), getattr(own, norm, None))
            first = graph.constant(torch.tensor([0]))
            turned.append(graph.add("RotaryEmbedding", heads, first, "cosines", "sines"))
        self._project = graph.finish(*turned, _product(graph, given, own.v_proj))

        graph = Graph("attended", "hidden")
        hidden = graph.add("Add", _product(graph, "attended", own.o_proj), "hidden")
        given = _normed(graph, hidden, layer.post_attention_layernorm)
        gate = graph.add(
            "QuickGelu", _product(graph, given, layer.mlp.gate_proj), alpha=1.0
        )  # SiLU
        inner = graph.add("Mul", gate, _product(graph, given, layer.mlp.up_proj))
        hidden = graph.add("Add", _product(graph, inner, layer.mlp.down_proj), hidden)
        self._finish = graph.finish(hidden)

    def __call__(
        self, hidden_states: torch.Tensor, position_embeddings: Any, past_key_values: Any, **_: Any
    ) -> torch.Tensor:
        kind = position_embeddings[0].dtype
        # The halves are alike, but for the sign that `fused.Rotation` gives the first one.
        halves = (
            part.view(-1, self._numbers)[:, self._numbers // 2 :] for part in position_embeddings
        )
        queries, keys, values = (
            part.view(1, part.shape[1], -1, self._numbers).transpose(1, 2)
            for part in self._project(hidden_states, *halves)
        )
        past_key_values.update(keys.to(kind), values.to(kind), self._layer)
        found = past_key_values.attend(self._layer, queries.to(kind), self._manner)
        [hidden] = self._finish(found.reshape(1, len(found), -1), hidden_states)
        return hidden


def _normed(graph: Graph, numbers: str, norm: Any) -> str:
    weight = graph.constant(norm.weight.float())
    epsilon = norm.variance_epsilon
    return graph.add("SimplifiedLayerNormalization", numbers, weight, axis=-1, epsilon=epsilon)


def _heads(graph: Graph, numbers: str, norm: Any) -> str:
    """The numbers of queries or keys, normed head by head where the family does so."""
    if norm is None:
        return numbers
    apart, together = (
        graph.constant(torch.tensor(shape)) for shape in ([0, 0, -1, len(norm.weight)], [0, 0, -1])
    )
    normed = _normed(graph, graph.add("Reshape", numbers, apart), norm)
    return graph.add("Reshape", normed, together)


def _product(graph: Graph, inputs: str, layer: nn.Linear) -> str:
    weight: Any = layer.weight
    return weight.add_to(graph, inputs, layer.bias)
