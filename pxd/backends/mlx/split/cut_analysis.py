"""Finds the values that must be sent between stages if a model is cut before a given layer.

The input is the lazy graph of one traced forward pass. It is reduced to three kinds of node:

- the input of a layer: its hidden states, or the token ids for layer 0;
- the output of a layer, where the final norm and `lm_head` count as one more layer;
- a value: any other array in a layer's arguments, such as a mask or per-layer embeddings.

A cut is possible if the later stage can compute or receive every node that its layers read.

A node's *sources* are the nearest nodes from which it is computed. A value's *dependencies* are
the layers whose inputs or outputs are among its sources, directly or through other values. So
per-layer embeddings, made from the token ids, depend on layer 0 and must be sent (*carried*). A
mask depends on no layer, and each stage computes its own.
"""

import io
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import mlx.core as mx

from pxd.backends.mlx.split.cut_values import ArgumentPath, Arguments, ValueUse


@dataclass
class LayerCall:
    """One layer's call in a dry run."""

    layer: int
    arguments: Arguments  # as they were before the call
    argument_arrays: dict[ArgumentPath, mx.array]
    argument_arrays_after: list[mx.array]  # The layer may have added arrays to its arguments.
    token_id_paths: list[ArgumentPath]  # the arguments that are the token ids
    filled_caches: list[Any]  # caches that were empty before the call, and are not afterward
    output: Any
    output_arrays: list[mx.array]  # collected at once, because later layers may modify `output`
    hidden: mx.array
    hidden_placeholder: mx.array  # what the next layer gets instead of `hidden`


class _Node(NamedTuple):
    kind: Literal["input", "output", "value"]
    number: int  # the layer index, or the value id


class CutAnalysis:
    """Finds the values, besides the hidden state, that cross each cut of a model."""

    def __init__(self, calls: Sequence[LayerCall], tokens: mx.array, logits: mx.array) -> None:
        """Analyze a dry run from int32 `tokens` ``(1, n)`` to `logits` ``(1, n, vocab)``."""
        self._num_layers = len(calls)
        nodes = {_Node("input", 0): tokens, _Node("output", self._num_layers): logits}
        for call in calls:
            nodes[_Node("output", call.layer)] = call.hidden
            nodes[_Node("input", call.layer + 1)] = call.hidden_placeholder
        hidden_ids = {id(array) for array in nodes.values()}

        self.uses: list[list[ValueUse]] = []  # by value id
        value_ids: dict[int, int] = {}  # id(array) -> value id
        for call in calls:
            for path, array in call.argument_arrays.items():
                if id(array) in hidden_ids:
                    continue
                if id(array) not in value_ids:
                    value_ids[id(array)] = len(self.uses)
                    nodes[_Node("value", len(self.uses))] = array
                    self.uses.append([])
                self.uses[value_ids[id(array)]].append(ValueUse(call.layer, path))

        self._producers: dict[int, int] = {}  # value id -> the layer that created it
        self._returned_by: defaultdict[int, set[int]] = defaultdict(set)  # value id -> layers
        for call in calls:
            self._record_outputs(call, value_ids)
        self._sources = _find_sources(nodes)
        self._dependencies: dict[int, frozenset[int]] = {}  # the cache of `_find_dependencies`

    def _record_outputs(self, call: LayerCall, value_ids: Mapping[int, int]) -> None:
        """Note which values a layer returns or produces. `value_ids` is keyed by `id(array)`."""
        input_ids = {id(array) for array in call.argument_arrays.values()}
        for array in call.output_arrays:
            if id(array) in value_ids:
                self._returned_by[value_ids[id(array)]].add(call.layer)
        for array in (*call.output_arrays, *call.argument_arrays_after):
            if id(array) in value_ids and id(array) not in input_ids:
                self._producers.setdefault(value_ids[id(array)], call.layer)

    def find_carried_values(self, cut: int) -> frozenset[int] | None:
        """Return the ids of the values that must be sent across a cut before layer `cut`.

        Return None if something crosses the cut that cannot be passed as a layer's argument.
        """
        for value_id, uses in enumerate(self.uses):
            consumers = {use.layer for use in uses}
            passed_on = cut - 1 in self._returned_by[value_id] and cut in consumers
            if passed_on and self._is_read(value_id, cut) and not self._find_dependencies(value_id):
                # A value without dependencies, such as a mask, is never sent. But layer `cut` gets
                # this one from the layer before it, which the later stage skips.
                return None
        carried: set[int] = set()
        for layer in range(cut, self._num_layers + 1):
            for source in self._sources[_Node("output", layer)]:
                if not self._try_to_provide(source, layer, cut, carried):
                    return None
        return frozenset(carried)

    def _is_read(self, value_id: int, cut: int) -> bool:
        """Whether another value, or a layer from `cut` on, is computed from this value."""
        return any(
            _Node("value", value_id) in sources
            for node, sources in self._sources.items()
            if node.kind == "value" or node.number >= cut
        )

    def _try_to_provide(self, source: _Node, consumer: int, cut: int, carried: set[int]) -> bool:
        """Whether a stage that begins at `cut` can have `source` when layer `consumer` needs it.

        Values that the stage must receive for this are added to `carried`.
        """
        if source.kind != "value":
            # A hidden state exists only in the stage that has its layer.
            return source.number >= cut
        value_id = source.number
        dependencies = self._find_dependencies(value_id)
        if not dependencies or min(dependencies) >= cut:
            return True  # The later stage computes it by itself.
        if max(dependencies) < cut and self._is_argument(value_id, consumer, cut):
            # The earlier stages compute it, and it can be inserted as a layer's argument.
            carried.add(value_id)
            return True
        # Otherwise a layer of this stage must produce it in time, from sources that can be provided
        # in turn.
        producer = self._producers.get(value_id)
        if producer is None or not cut <= producer <= consumer:
            return False
        return all(
            self._try_to_provide(inner, producer, cut, carried) for inner in self._sources[source]
        )

    def _is_argument(self, value_id: int, consumer: int, cut: int) -> bool:
        """Whether `consumer` gets the value as an argument, or from a layer that passes it on."""
        layers = {use.layer for use in self.uses[value_id] if use.layer >= cut}
        return consumer in layers or any(
            layer < consumer for layer in layers & self._returned_by[value_id]
        )

    def _find_dependencies(self, value_id: int) -> frozenset[int]:
        """Return the layers on whose input or output a value depends, with 0 for the tokens.

        The set is empty if the value depends only on lengths, as masks do.
        """
        if value_id not in self._dependencies:
            dependencies: set[int] = set()
            for source in self._sources[_Node("value", value_id)]:
                if source.kind == "value":
                    dependencies |= self._find_dependencies(source.number)
                else:
                    dependencies.add(source.number)
            self._dependencies[value_id] = frozenset(dependencies)
        return self._dependencies[value_id]


# An edge in DOT: `"array" -> operation` or `operation -> "array"`, where operations are numbers.
_EDGE = re.compile(
    r'^(?:"(?P<source>[^"]+)"|(?P<op>\d+)) -> (?:"(?P<result>[^"]+)"|(?P<user>\d+))', re.MULTILINE
)


def _find_sources(arrays: Mapping[_Node, mx.array]) -> dict[_Node, set[_Node]]:
    """Return for each node the nearest nodes from which it is computed."""
    nodes_by_name = {f"{node.kind}_{node.number}": node for node in arrays}
    parents = _export_graph({name: arrays[node] for name, node in nodes_by_name.items()})
    sources: dict[_Node, set[_Node]] = {node: set() for node in arrays}
    for name, node in nodes_by_name.items():
        visited = {name}
        stack = list(parents[name])
        while stack:
            ancestor = stack.pop()
            if ancestor in visited:
                continue
            visited.add(ancestor)
            if ancestor in nodes_by_name:
                sources[node].add(nodes_by_name[ancestor])
            else:
                stack += parents[ancestor]
    return sources


def _export_graph(arrays: Mapping[str, mx.array]) -> defaultdict[str, list[str]]:
    """Return the direct inputs of each array and operation in the lazy graph of `arrays`.

    MLX exposes its graphs only as DOT text, so this parses that. Nothing is evaluated.
    """
    dot = io.StringIO()
    mx.export_to_dot(dot, **arrays)
    parents: defaultdict[str, list[str]] = defaultdict(list)
    for edge in _EDGE.finditer(dot.getvalue()):
        parents[edge["result"] or edge["user"]].append(edge["source"] or edge["op"])
    return parents
