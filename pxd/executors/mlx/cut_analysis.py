"""Finds the values that later layers need from earlier ones, for every possible cut of a model."""

import io
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import mlx.core as mx

from pxd.executors.mlx.cut_values import Arguments, Path


@dataclass
class LayerCall:
    """One layer's call in a dry run."""

    layer: int
    arguments: Arguments  # as they were before the call
    arrays: dict[Path, mx.array]  # in the arguments
    made: list[mx.array]  # new arrays in the arguments after the call
    filled: list[Any]  # caches that were empty before
    output: Any
    returned: list[mx.array]  # in the output as it was: later layers may change it
    hidden: mx.array
    handed_on: mx.array  # what the next layer gets instead of `hidden`


class CutAnalysis:
    """Finds the values, besides the hidden state, that cross each cut of a model."""

    def __init__(self, calls: Sequence[LayerCall], tokens: mx.array, logits: mx.array) -> None:
        """`tokens`, int32 ``(1, n)``, and `logits`, float ``(1, n, vocab)``, are the dry run's."""
        self._count = len(calls)
        named = {"given_0": tokens, f"made_{self._count}": logits}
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
        self._producers: dict[int, int] = {}
        self._returned: defaultdict[int, set[int]] = defaultdict(set)
        for call in calls:
            given = {id(array) for array in call.arrays.values()}
            for array in call.returned:
                if id(array) in value_ids:
                    self._returned[value_ids[id(array)]].add(call.layer)
            for array in (*call.returned, *call.made):
                if id(array) in value_ids and id(array) not in given:
                    self._producers.setdefault(value_ids[id(array)], call.layer)
        self._sources = sources_of(named)
        self._levels: dict[int, frozenset[int]] = {}

    def carried(self, cut: int) -> frozenset[int] | None:
        """The values that cross a cut before layer `cut`; None if something else crosses it that no
        later layer receives as an argument."""
        for value, uses in enumerate(self.uses):
            passed_on = cut - 1 in self._returned[value] and cut in {layer for layer, _ in uses}
            if passed_on and not self._levels_of(value):
                return None  # It would not be carried, but the next layer needs it.
        found: set[int] = set()
        for layer in range(cut, self._count + 1):
            for source in self._sources[f"made_{layer}"]:
                if not self._is_known(source, layer, cut, found):
                    return None
        return frozenset(found)

    def _is_known(self, source: str, user: int, cut: int, found: set[int]) -> bool:
        """Whether a stage that begins at `cut` can know `source` when `user` needs it."""
        kind, number = source.split("_")
        if kind != "value":
            return int(number) >= cut
        value = int(number)
        levels = self._levels_of(value)
        if not levels or min(levels) >= cut:
            return True
        if max(levels) < cut and self._is_argument(value, user, cut):
            found.add(value)
            return True
        # Code between layers can compute a value only from inputs that this stage knows.
        producer = self._producers.get(value, -1)
        return cut <= producer <= user and all(
            self._is_known(inner, producer, cut, found) for inner in self._sources[source]
        )

    def _is_argument(self, value: int, user: int, cut: int) -> bool:
        """Whether `user` gets it as an argument, or from a layer that returned its own argument."""
        layers = {layer for layer, _ in self.uses[value] if layer >= cut}
        return user in layers or any(layer < user for layer in layers & self._returned[value])

    def _levels_of(self, value: int) -> frozenset[int]:
        """The layers whose input or output a value depends on, 0 for the tokens. Empty if it
        depends only on lengths, as masks do."""
        if value not in self._levels:
            levels: set[int] = set()
            for source in self._sources[f"value_{value}"]:
                kind, number = source.split("_")
                levels |= self._levels_of(int(number)) if kind == "value" else {int(number)}
            self._levels[value] = frozenset(levels)
        return self._levels[value]


_EDGE = re.compile(
    r'^(?:"(?P<source>[^"]+)"|(?P<op>\d+)) -> (?:"(?P<result>[^"]+)"|(?P<user>\d+))', re.MULTILINE
)


def sources_of(arrays: Mapping[str, mx.array]) -> dict[str, set[str]]:
    """The arrays that each array is computed from, as far back as the nearest named ones.

    They may have any shape and dtype; nothing is evaluated. MLX shows its graphs only as DOT text,
    so this parses that.
    """
    text = io.StringIO()
    mx.export_to_dot(text, **arrays)
    parents: defaultdict[str, list[str]] = defaultdict(list)
    for edge in _EDGE.finditer(text.getvalue()):
        parents[edge["result"] or edge["user"]].append(edge["source"] or edge["op"])

    def search(name: str) -> set[str]:
        found, seen, open_nodes = set(), {name}, list(parents[name])
        while open_nodes:
            node = open_nodes.pop()
            if node not in seen:
                seen.add(node)
                if node in arrays:
                    found.add(node)
                else:
                    open_nodes += parents[node]
        return found

    return {name: search(name) for name in arrays}
