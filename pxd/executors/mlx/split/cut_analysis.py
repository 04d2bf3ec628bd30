"""Finds the values that later layers need from earlier ones, for every possible cut of a model.

It reads the lazy graph of a dry run (`split.py`), in which these arrays get names:

- ``given_i``: the hidden state that layer i receives; ``given_0`` is the token ids.
- ``made_i``: the hidden state that layer i returns; after the last layer, the logits.
- ``value_n``: any other array in a layer's arguments, such as a mask. n is its value id.

A cut is possible if the later stage can compute all that its layers read, or can receive it.

*Cut* i is the boundary before layer i. The *sources* of a named array are the nearest named arrays
from which it is computed. The final norm and `lm_head` count as one more layer. A value that must
be sent across a cut is *carried*.
"""

import io
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import mlx.core as mx

from pxd.executors.mlx.split.cut_values import Arguments, Path


@dataclass
class LayerCall:
    """One layer's call in a dry run."""

    layer: int
    arguments: Arguments  # as they were before the call
    arrays: dict[Path, mx.array]  # in the arguments
    made: list[mx.array]  # in the arguments after the call, which may have added some
    filled: list[Any]  # caches that were empty before
    output: Any
    returned: list[mx.array]  # in the output as it was: later layers may change it
    hidden: mx.array
    handed_on: mx.array  # what the next layer gets instead of `hidden`


class CutAnalysis:
    """Finds the values, besides the hidden state, that cross each cut of a model."""

    def __init__(self, calls: Sequence[LayerCall], tokens: mx.array, logits: mx.array) -> None:
        """Analyze a dry run from int32 `tokens` ``(1, n)`` to `logits` ``(1, n, vocab)``."""
        self._num_layers = len(calls)
        named = {"given_0": tokens, f"made_{self._num_layers}": logits}
        for call in calls:
            named[f"made_{call.layer}"] = call.hidden
            named[f"given_{call.layer + 1}"] = call.handed_on
        hidden = {id(array) for array in named.values()}
        self.uses: list[list[tuple[int, Path]]] = []  # by value: the layers that got it, and where
        value_ids: dict[int, int] = {}
        for call in calls:
            for path, array in call.arrays.items():
                if id(array) in hidden:
                    continue
                if id(array) not in value_ids:
                    value_ids[id(array)] = len(self.uses)
                    named[f"value_{len(self.uses)}"] = array
                    self.uses.append([])
                self.uses[value_ids[id(array)]].append((call.layer, path))
        self._producers: dict[int, int] = {}  # by value: the layer that has made it
        self._returned_by: defaultdict[int, set[int]] = defaultdict(set)  # layers, by value
        for call in calls:
            self._record_outputs(call, value_ids)
        self._sources = sources_of(named)
        self._dependencies: dict[int, frozenset[int]] = {}  # the cache of `_dependencies_of`

    def _record_outputs(self, call: LayerCall, value_ids: Mapping[int, int]) -> None:
        """Note which values a layer returns or produces. `value_ids` is keyed by `id(array)`."""
        input_ids = {id(array) for array in call.arrays.values()}
        for array in call.returned:
            if id(array) in value_ids:
                self._returned_by[value_ids[id(array)]].add(call.layer)
        for array in (*call.returned, *call.made):
            if id(array) in value_ids and id(array) not in input_ids:
                self._producers.setdefault(value_ids[id(array)], call.layer)

    def carried(self, cut: int) -> frozenset[int] | None:
        """Return the ids of the values that must be sent across a cut before layer `cut`.

        Return None if something crosses the cut that cannot be passed as a layer's argument.
        """
        for value_id, uses in enumerate(self.uses):
            consumers = {layer for layer, _ in uses}
            passed_on = cut - 1 in self._returned_by[value_id] and cut in consumers
            if passed_on and not self._dependencies_of(value_id):
                return None  # It would not be carried, but the next layer needs it.
        carried: set[int] = set()
        for layer in range(cut, self._num_layers + 1):
            for source in self._sources[f"made_{layer}"]:
                if not self._try_to_provide(source, layer, cut, carried):
                    return None
        return frozenset(carried)

    def _try_to_provide(self, source: str, consumer: int, cut: int, carried: set[int]) -> bool:
        """Whether a stage that begins at `cut` can have `source` when layer `consumer` needs it.

        Values that the stage must receive for this are added to `carried`.
        """
        kind, number = source.split("_")
        if kind != "value":
            # A hidden state exists only in the stage that has its layer.
            return int(number) >= cut
        value_id = int(number)
        dependencies = self._dependencies_of(value_id)
        if not dependencies or min(dependencies) >= cut:
            return True  # The later stage computes it by itself.
        if max(dependencies) < cut and self._is_argument(value_id, consumer, cut):
            # The earlier stages compute it, and it can be inserted as a layer's argument.
            carried.add(value_id)
            return True
        # Otherwise a layer of this stage must produce it in time, from sources that can be provided
        # in turn. -1 means that no layer produces it.
        producer = self._producers.get(value_id, -1)
        return cut <= producer <= consumer and all(
            self._try_to_provide(inner, producer, cut, carried) for inner in self._sources[source]
        )

    def _is_argument(self, value_id: int, consumer: int, cut: int) -> bool:
        """Whether `consumer` gets the value as an argument, or from a layer that passes it on."""
        layers = {layer for layer, _ in self.uses[value_id] if layer >= cut}
        return consumer in layers or any(
            layer < consumer for layer in layers & self._returned_by[value_id]
        )

    def _dependencies_of(self, value_id: int) -> frozenset[int]:
        """Return the layers on whose input or output a value depends, with 0 for the tokens.

        The set is empty if the value depends only on lengths, as masks do.
        """
        if value_id not in self._dependencies:
            dependencies: set[int] = set()
            for source in self._sources[f"value_{value_id}"]:
                kind, number = source.split("_")
                if kind == "value":
                    dependencies |= self._dependencies_of(int(number))
                else:
                    dependencies.add(int(number))
            self._dependencies[value_id] = frozenset(dependencies)
        return self._dependencies[value_id]


# An edge in DOT: `"array" -> operation` or `operation -> "array"`, where operations are numbers.
_EDGE = re.compile(
    r'^(?:"(?P<source>[^"]+)"|(?P<op>\d+)) -> (?:"(?P<result>[^"]+)"|(?P<user>\d+))', re.MULTILINE
)


def sources_of(arrays: Mapping[str, mx.array]) -> dict[str, set[str]]:
    """Return for each named array the nearest named arrays from which it is computed.

    They may have any shape and dtype; nothing is evaluated. MLX shows its graphs only as DOT text,
    so this parses that.
    """
    text = io.StringIO()
    mx.export_to_dot(text, **arrays)
    parents: defaultdict[str, list[str]] = defaultdict(list)
    for edge in _EDGE.finditer(text.getvalue()):
        parents[edge["result"] or edge["user"]].append(edge["source"] or edge["op"])

    def search(name: str) -> set[str]:
        sources = set()
        seen = {name}
        open_nodes = list(parents[name])
        while open_nodes:
            node = open_nodes.pop()
            if node not in seen:
                seen.add(node)
                if node in arrays:
                    sources.add(node)
                else:
                    open_nodes += parents[node]
        return sources

    return {name: search(name) for name in arrays}
