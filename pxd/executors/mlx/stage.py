"""Runs layers [start, end) of an mlx-lm model with the model's own code.

The model's `__call__` still handles masks, scales and layer order. Stand-ins that do nothing
replace the layers of other stages, each at its own index. The one before `start` inserts the
incoming hidden state; the last own layer is tapped for the outgoing one. What the model computes
around that (embedding of dummy tokens, norm, `lm_head`) is never evaluated and so costs nothing.
"""

from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import mlx.core as mx
import mlx.nn as nn
from mlx_lm.models.cache import make_prompt_cache

from pxd.executors.mlx.cut_values import (
    CarriedValue,
    Path,
    arguments_of,
    at,
    columns,
    pack,
    replaced,
    unpack,
)
from pxd.executors.mlx.layers import CannotSplit, Standin, find_layers
from pxd.executors.mlx.split import MlxSplitPlan
from pxd.executors.model_files import check_skip

Caches = list[Any]


def vocab_size_of(model: nn.Module) -> int:
    """How many logits a model computes for each position; nothing is evaluated."""
    logits = model(mx.zeros((1, 1), mx.int32), cache=make_prompt_cache(model))
    return int(logits.shape[-1])


class MlxStage:
    """The whole model, whatever its architecture."""

    first = last = True
    unpack_bytes = 0
    """What a layer takes for a moment, for each position of a pass's context, to dequantise KV."""

    def __init__(self, model: nn.Module, hidden_size: int, vocab_size: int) -> None:
        self.model = model
        self.own_layers: list[Any] = [model]
        """What this stage runs besides the model's ends. `tap` takes some of it out of `model`."""
        self.hidden_size, self.vocab_size = hidden_size, vocab_size
        self._normed: list[mx.array] | None = None

    def width(self, dtype: mx.Dtype, *, incoming: bool) -> int:
        """Columns of the incoming or outgoing hidden states, including carried values."""
        del dtype, incoming
        return self.hidden_size

    def make_caches(self) -> Caches:
        """Caches for one request; mlx-lm's merge and extend make batches of them."""
        return make_prompt_cache(self.model)

    def without_shadows(self, caches: Caches) -> Caches:
        """Those of a request's caches that its own layers use."""
        return caches

    def forward(self, inputs: mx.array, caches: Caches) -> mx.array:
        """Build the graph for int32 token ids ``(batch, n)`` or hidden states ``(batch, n,
        width)``.

        Returns hidden states ``(batch, n, width)``, or from the last stage logits ``(batch, n,
        vocab)``, in the model's dtype. Nothing is evaluated.
        """
        return self.model(inputs, cache=caches)

    def skip_to(self, layer: int) -> None:
        """Run only the own layers from `layer` on, with new caches. Raises `ExecutorError`."""
        check_skip((), 0, len(self.model.layers), layer)

    def watch_norm(self) -> None:
        """Let `forward_normed` work. Call it on a last stage, after loading."""
        with suppress(CannotSplit):
            owner = find_layers(self.model).prefix.rstrip(".").rpartition(".")[0]
            inner = dict(self.model.named_modules()).get(owner)
            if owner and inner is not None:
                self._watch(inner)

    def _watch(self, inner: nn.Module) -> None:
        kind: Any = type(inner)

        def call(module: Any, *args: Any, **kwargs: Any) -> Any:
            output = kind.__call__(module, *args, **kwargs)
            if self._normed is not None and isinstance(output, mx.array):
                self._normed.append(output)
            return output

        inner.__class__ = type(kind.__name__, (kind,), {"__call__": call})

    def forward_normed(self, inputs: mx.array, caches: Caches) -> tuple[mx.array, mx.array | None]:
        """Like `forward`, and also return the input of `lm_head`, ``(batch, n, hidden)`` in the
        model's dtype; None if the model's code does not expose it."""
        # Kept only here: whoever holds them makes MLX copy the caches instead of extending them.
        normed: list[mx.array] = []
        self._normed = normed
        try:
            output = self.forward(inputs, caches)
        finally:
            self._normed = None
        return output, normed[0] if len(normed) == 1 else None


class PartialMlxStage(MlxStage):
    """A stage that is only part of the model. Create it before loading; call `tap` afterwards.

    A request's caches are those of the own layers, then *shadows*: one for each kind of attention
    cache that only other stages own. The model makes masks from some cache of each kind, and a
    shadow has the right length while holding one element per token.
    """

    def __init__(
        self, model: nn.Module, plan: MlxSplitPlan, start: int, end: int, rank: int = 0
    ) -> None:
        super().__init__(model, plan.hidden_size, plan.vocab_size)
        self.first, self.last = start == 0, end == plan.layers and not rank
        self._plan, self.start, self._end = plan, start, end
        found = find_layers(model)
        self.layer_prefix, self._layers = found.prefix, found.layers
        self._all_layers = list(found.layers)
        # During a forward pass: the hidden state on its way in or out, and the carried values.
        self._hidden: Any = None
        self._values: dict[CarriedValue, mx.array] = {}
        self._cut(start)

    def _cut(self, start: int) -> None:
        """Replace all layers but [start, end) with stand-ins."""
        plan, end = self._plan, self._end
        self._start, self.own_layers = start, self._all_layers[start:end]
        self._incoming, self._outgoing = plan.carried.get(start, ()), plan.carried.get(end, ())
        self._choose_caches()
        taken: defaultdict[int, dict[Path, CarriedValue]] = defaultdict(dict)
        for one in self._outgoing:
            if one not in self._incoming:
                # Take a value once: later layers may not get it, as this one returns nothing.
                user, path = next(use for use in one.uses if use[0] >= end)
                taken[user][path] = one
        self._layers[:] = self._all_layers
        for number, layer in enumerate(self._all_layers):
            if not start <= number < end:
                self._layers[number] = Standin(
                    layer, partial(self._skip_layer, number, taken[number])
                )

    def skip_to(self, layer: int) -> None:
        check_skip(self._plan.splits, self.start, self._end, layer)
        self._cut(layer)
        self.tap()

    def tap(self) -> None:
        """Start to capture the outgoing hidden state, and to feed carried values to layers. The
        layers involved leave the parameter tree."""
        for number, layer in enumerate(self.own_layers, self._start):
            fed = {path: one for one in self._incoming for user, path in one.uses if user == number}
            if fed or (number == self._end - 1 and not self.last):
                self._layers[number] = Standin(layer, partial(self._run_own, number, layer, fed))

    def _skip_layer(
        self, number: int, taken: Mapping[Path, CarriedValue], *args: Any, **kwargs: Any
    ) -> Any:
        """Stand in for another stage's layer: pass the input on, or insert the hidden state.

        Also captures values for later stages.
        """
        arguments = arguments_of(args, kwargs)
        self._values |= {one: at(path, arguments) for path, one in taken.items()}
        hidden = arguments[self._plan.hidden_at]
        if number == self._start - 1:
            hidden, self._hidden = self._hidden, None
            if self._plan.streams:
                hidden = mx.unflatten(hidden, 2, (*self._plan.streams, -1))
        extras = (None,) * ((self._plan.tuples or 1) - 1)
        return hidden if self._plan.tuples is None else (hidden, *extras)

    def _run_own(
        self,
        number: int,
        layer: nn.Module,
        fed: Mapping[Path, CarriedValue],
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Run a layer, with carried values in place of the model's own arguments."""
        arguments = arguments_of(args, kwargs)
        arguments |= {key: self._plan.arguments[number][key] for key, *_ in fed}
        for (key, *steps), one in fed.items():
            arguments[key] = replaced(arguments[key], steps, self._values[one])
        output = layer(
            *(arguments[index] for index in range(len(args))),
            **{name: arguments[name] for name in kwargs},
        )
        if number == self._end - 1:
            self._hidden = output if isinstance(output, mx.array) else output[0]
        return output

    def width(self, dtype: mx.Dtype, *, incoming: bool) -> int:
        return self.hidden_size + columns(self._incoming if incoming else self._outgoing, dtype)

    def _choose_caches(self) -> None:
        plan = self._plan
        own = {plan.cache_of[i] for i in range(self._start, self._end) if i in plan.cache_of}
        if self.first:  # caches that no layer uses belong to the embedding
            own |= set(range(len(plan.kinds))) - set(plan.cache_of.values())
        self._cache_indices = sorted(own)  # indices of the request's caches in the model's list
        self._own = len(own)
        # Index in the model's list -> index in the request's list; the others get a fresh cache.
        self._held = {index: i for i, index in enumerate(self._cache_indices)}
        by_kind = {plan.kinds[index]: i for index, i in reversed(self._held.items())}
        for index, kind in enumerate(plan.kinds):
            if index in own:
                continue
            if kind not in by_kind and kind[0] in ("KVCache", "RotatingKVCache"):
                by_kind[kind] = len(self._cache_indices)
                self._cache_indices.append(index)
            if kind in by_kind:
                self._held[index] = by_kind[kind]

    def make_caches(self) -> Caches:
        full = make_prompt_cache(self.model)
        return [full[index] for index in self._cache_indices]

    def without_shadows(self, caches: Caches) -> Caches:
        return caches[: self._own]

    def forward(self, inputs: mx.array, caches: Caches) -> mx.array:
        """The shapes and dtypes are those of `MlxStage.forward`."""
        batch, count = inputs.shape[:2]
        tokens = inputs
        if not self.first:
            self._hidden, values = unpack(inputs, self._incoming, self.hidden_size)
            self._values = dict(zip(self._incoming, values, strict=True))
            tokens = mx.zeros((batch, count), mx.int32)
        # A cache that is never evaluated must not accumulate a graph, so use new ones each time.
        fresh = make_prompt_cache(self.model) if len(self._held) < len(self._plan.kinds) else []
        logits = self.model(
            tokens,
            cache=[
                caches[self._held[index]] if index in self._held else fresh[index]
                for index in range(len(self._plan.kinds))
            ],
        )
        for shadow in caches[self._own :]:
            dummy = mx.zeros((batch, 1, count, 1))
            shadow.update_and_fetch(dummy, dummy)
        hidden, values = self._hidden, [self._values[one] for one in self._outgoing]
        self._hidden, self._values = None, {}
        if self.last:
            return logits
        if hidden is None:
            raise RuntimeError("the model did not call the last layer of this stage")
        return pack(hidden.flatten(2), self._outgoing, values)


def dummy_inputs(stage: MlxStage, length: int, dtype: mx.Dtype) -> mx.array:
    """Fixed inputs: int32 ``(1, length)`` for a first stage, else ``(1, length, width)`` of
    `dtype`."""
    key = mx.random.key(length)
    if stage.first:
        return mx.random.randint(0, stage.vocab_size, (1, length), key=key)
    width = stage.width(dtype, incoming=True)
    return mx.random.normal((1, length, width), key=key).astype(dtype)
