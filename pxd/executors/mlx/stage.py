"""Runs layers [start, end) of an mlx-lm model with the model's own code.

The model's `__call__` still handles masks, scales and layer order. Stand-ins that do nothing
replace the layers of other stages, each at its own index. The one before `start` inserts the
incoming hidden state; the last own layer is tapped for the outgoing one. What the model computes
around that (embedding of dummy tokens, norm, `lm_head`) is never evaluated and so costs nothing.

`plan` is the result of a dry run of the whole model (`split/split.py`). It lists the *carried*
values: arrays besides the hidden state that later layers need from earlier ones. They travel
between stages as extra columns. `first` means that a stage takes token ids, and `last` that it
returns logits.
"""

from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import mlx.core as mx
import mlx.nn as nn
from mlx_lm.models.cache import make_prompt_cache

from pxd.executors.loading.model_files import check_skip
from pxd.executors.mlx.split.cut_values import (
    CarriedValue,
    Path,
    arguments_of,
    columns,
    get_at_path,
    pack,
    replace_at_path,
    unpack,
)
from pxd.executors.mlx.split.layers import CannotSplit, Standin, find_layers
from pxd.executors.mlx.split.split import MlxSplitPlan

Caches = list[Any]


def vocab_size_of(model: nn.Module) -> int:
    """Return how many logits a model computes for each position; nothing is evaluated."""
    logits = model(mx.zeros((1, 1), mx.int32), cache=make_prompt_cache(model))
    return int(logits.shape[-1])


class MlxStage:
    """A stage that is the whole model, and so works for any architecture."""

    first = last = True
    unpack_bytes = 0
    """The temporary bytes with which a layer dequantizes its KV, for each position of context."""

    def __init__(self, model: nn.Module, hidden_size: int, vocab_size: int) -> None:
        self.model = model
        self.own_layers: list[Any] = [model]
        """The modules that this stage runs: the whole model, or a partial stage's layers."""
        self.hidden_size = hidden_size
        self.vocab_size = vocab_size
        self._normed: list[mx.array] | None = None  # a list only during `forward_normed`

    def width(self, dtype: mx.Dtype, *, incoming: bool) -> int:
        """Return the columns of the incoming or outgoing hidden states, with carried values."""
        del dtype, incoming
        return self.hidden_size

    def make_caches(self) -> Caches:
        """Create the caches of one request. mlx-lm's `merge` and `extend` make batches of them."""
        return make_prompt_cache(self.model)

    def without_shadows(self, caches: Caches) -> Caches:
        """Return the caches that this stage's layers use; see `PartialMlxStage` for shadows."""
        return caches

    def forward(self, inputs: mx.array, caches: Caches) -> mx.array:
        """Build the graph for int32 tokens ``(batch, n)`` or hidden states ``(batch, n, width)``.

        Returns hidden states ``(batch, n, width)``, or from the last stage logits ``(batch, n,
        vocab)``, in the model's dtype. Nothing is evaluated.
        """
        return self.model(inputs, cache=caches)

    def skip_to(self, layer: int) -> None:
        """Run only the own layers from `layer` on, with new caches. Raises `ExecutorError`."""
        # A whole model can only begin at layer 0; this raises for any other.
        check_skip((), 0, len(self.model.layers), layer)

    def watch_norm(self) -> None:
        """Hook into the inner model, for `forward_normed`. Call it on a loaded last stage."""
        with suppress(CannotSplit):
            # The inner model owns the layers ("model" for "model.layers."), and ends with the norm.
            owner = find_layers(self.model).prefix.rstrip(".").rpartition(".")[0]
            inner = dict(self.model.named_modules()).get(owner)
            if owner and inner is not None:
                self._watch(inner)

    def _watch(self, inner: nn.Module) -> None:
        base: Any = type(inner)

        def call(module: Any, *args: Any, **kwargs: Any) -> Any:
            output = base.__call__(module, *args, **kwargs)
            if self._normed is not None and isinstance(output, mx.array):
                self._normed.append(output)
            return output

        inner.__class__ = type(base.__name__, (base,), {"__call__": call})

    def forward_normed(self, inputs: mx.array, caches: Caches) -> tuple[mx.array, mx.array | None]:
        """Run `forward`, and also return the input of `lm_head`.

        That is ``(batch, n, hidden)`` in the model's dtype; None if the model does not expose it.
        """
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
        self.first = start == 0
        # With tensor parallelism, only rank 0 computes logits.
        self.last = end == plan.layers and not rank
        self._plan = plan
        self.start = start  # the first loaded layer
        self._end = end
        layer_list = find_layers(model)
        self.layer_prefix = layer_list.prefix
        # The model's own list, into which stand-ins are put, and a copy that keeps the real layers.
        self._model_layers = layer_list.layers
        self._real_layers = list(layer_list.layers)
        # During a forward pass: the hidden state on its way in or out, and the carried values.
        self._hidden: Any = None
        self._carried_arrays: dict[CarriedValue, mx.array] = {}
        self._install_standins(start)

    def _install_standins(self, start: int) -> None:
        """Replace all layers but [start, end) with stand-ins."""
        plan = self._plan
        end = self._end
        self._first_running = start  # later than `self.start` after `skip_to`
        self.own_layers = self._real_layers[start:end]
        self._incoming = plan.carried.get(start, ())
        self._outgoing = plan.carried.get(end, ())
        self._choose_caches()
        # Outgoing values are captured from the arguments of the later layers' stand-ins.
        to_capture: defaultdict[int, dict[Path, CarriedValue]] = defaultdict(dict)
        for carried in self._outgoing:
            if carried not in self._incoming:
                # Use the first of them: later ones may not get the value, as stand-ins drop it.
                consumer, path = next((layer, path) for layer, path in carried.uses if layer >= end)
                to_capture[consumer][path] = carried
        self._model_layers[:] = self._real_layers
        for layer_index, layer in enumerate(self._real_layers):
            if not start <= layer_index < end:
                self._model_layers[layer_index] = Standin(
                    layer, partial(self._skip_layer, layer_index, to_capture[layer_index])
                )

    def skip_to(self, layer: int) -> None:
        check_skip(self._plan.splits, self.start, self._end, layer)
        self._install_standins(layer)
        self.tap()

    def tap(self) -> None:
        """Wrap the layers that get carried values or produce the outgoing hidden state.

        Those layers leave the parameter tree, so their weights must be assigned already.
        """
        for layer_index, layer in enumerate(self.own_layers, self._first_running):
            to_feed: dict[Path, CarriedValue] = {}
            for carried in self._incoming:
                to_feed |= {
                    path: carried for consumer, path in carried.uses if consumer == layer_index
                }
            sends_output = layer_index == self._end - 1 and not self.last
            if to_feed or sends_output:
                self._model_layers[layer_index] = Standin(
                    layer, partial(self._run_own, layer_index, layer, to_feed)
                )

    def _skip_layer(
        self, layer_index: int, to_capture: Mapping[Path, CarriedValue], *args: Any, **kwargs: Any
    ) -> Any:
        """Stand in for another stage's layer: pass the input on, or insert the hidden state.

        Also captures values for later stages.
        """
        arguments = arguments_of(args, kwargs)
        self._carried_arrays |= {
            carried: get_at_path(path, arguments) for path, carried in to_capture.items()
        }
        hidden = arguments[self._plan.hidden_at]
        if layer_index == self._first_running - 1:
            hidden = self._hidden
            self._hidden = None
            if self._plan.streams:  # Parallel residual streams travel side by side.
                hidden = mx.unflatten(hidden, 2, (*self._plan.streams, -1))
        if self._plan.tuple_length is None:  # The real layers return a bare array.
            return hidden
        extras = (None,) * (self._plan.tuple_length - 1)
        return (hidden, *extras)

    def _run_own(
        self,
        layer_index: int,
        layer: nn.Module,
        to_feed: Mapping[Path, CarriedValue],
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Run a layer, with carried values in place of the model's own arguments."""
        arguments = arguments_of(args, kwargs)
        # Stand-ins may have dropped the arguments that contain carried values. Take their structure
        # from the dry run, and then put the received arrays in.
        arguments |= {key: self._plan.arguments[layer_index][key] for key, *_ in to_feed}
        for (key, *steps), carried in to_feed.items():
            arguments[key] = replace_at_path(arguments[key], steps, self._carried_arrays[carried])
        output = layer(
            *(arguments[index] for index in range(len(args))),
            **{name: arguments[name] for name in kwargs},
        )
        if layer_index == self._end - 1:
            self._hidden = output if isinstance(output, mx.array) else output[0]
        return output

    def width(self, dtype: mx.Dtype, *, incoming: bool) -> int:
        return self.hidden_size + columns(self._incoming if incoming else self._outgoing, dtype)

    def _choose_caches(self) -> None:
        """Choose which of the model's caches a request holds: its layers', then the shadows."""
        plan = self._plan
        used_indices = {
            plan.cache_of[i] for i in range(self._first_running, self._end) if i in plan.cache_of
        }
        if self.first:  # caches that no layer uses belong to the embedding
            used_indices |= set(range(len(plan.kinds))) - set(plan.cache_of.values())
        # For each of a request's caches, its index in the model's list.
        self._cache_indices = sorted(used_indices)
        self._num_layer_caches = len(used_indices)
        # Index in the model's list -> index in the request's list; the others get a fresh cache.
        self._cache_slots = {index: i for i, index in enumerate(self._cache_indices)}
        # A cache of another stage is replaced by the request's first cache of the same kind. If
        # there is none, an attention cache gets a shadow.
        by_kind = {plan.kinds[index]: i for index, i in reversed(self._cache_slots.items())}
        for index, kind in enumerate(plan.kinds):
            if index in used_indices:
                continue
            class_name = kind[0]
            if kind not in by_kind and class_name in ("KVCache", "RotatingKVCache"):
                by_kind[kind] = len(self._cache_indices)
                self._cache_indices.append(index)
            if kind in by_kind:
                self._cache_slots[index] = by_kind[kind]

    def make_caches(self) -> Caches:
        full = make_prompt_cache(self.model)
        return [full[index] for index in self._cache_indices]

    def without_shadows(self, caches: Caches) -> Caches:
        return caches[: self._num_layer_caches]

    def forward(self, inputs: mx.array, caches: Caches) -> mx.array:
        """Run this stage's layers, with the shapes and dtypes of `MlxStage.forward`."""
        batch, count = inputs.shape[:2]
        tokens = inputs
        if not self.first:
            self._hidden, values = unpack(inputs, self._incoming, self.hidden_size)
            self._carried_arrays = dict(zip(self._incoming, values, strict=True))
            tokens = mx.zeros((batch, count), mx.int32)
        # A cache that is never evaluated must not accumulate a graph, so use new ones each time.
        needs_fresh = len(self._cache_slots) < len(self._plan.kinds)
        fresh = make_prompt_cache(self.model) if needs_fresh else []
        logits = self.model(
            tokens,
            cache=[
                caches[self._cache_slots[index]] if index in self._cache_slots else fresh[index]
                for index in range(len(self._plan.kinds))
            ],
        )
        # No layer writes to the shadows, so advance them here.
        for shadow in caches[self._num_layer_caches :]:
            dummy = mx.zeros((batch, 1, count, 1))
            shadow.update_and_fetch(dummy, dummy)
        hidden = self._hidden
        values = [self._carried_arrays[carried] for carried in self._outgoing]
        self._hidden = None
        self._carried_arrays = {}
        if self.last:
            return logits
        if hidden is None:
            raise RuntimeError("the model did not call the last layer of this stage")
        return pack(hidden.flatten(2), self._outgoing, values)


def dummy_inputs(stage: MlxStage, length: int, dtype: mx.Dtype) -> mx.array:
    """Return fixed random inputs for a stage.

    They are int32 ``(1, length)`` for a first stage, and else ``(1, length, width)`` of `dtype`.
    """
    key = mx.random.key(length)
    if stage.first:
        return mx.random.randint(0, stage.vocab_size, (1, length), key=key)
    width = stage.width(dtype, incoming=True)
    return mx.random.normal((1, length, width), key=key).astype(dtype)
