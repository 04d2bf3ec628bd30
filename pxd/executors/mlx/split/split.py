"""Finds out by a dry run between which layers a model may be cut into stages.

MLX is lazy: a model's skeleton of any size runs in a moment and without memory, as long as nothing
is evaluated. The dry run replaces every layer's output with a fresh array before the next layer
sees it. Whatever else a layer depends on crosses a cut. If the model passes it to its layers as an
argument, it can be carried along with the hidden state. A model may state its `splits` instead.

*Cut* i is the boundary before layer i, and `splits` are the allowed cuts. A *skeleton* is a model
whose weights are not loaded.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any

import mlx.core as mx
import mlx.nn as nn
from mlx_lm.models.cache import make_prompt_cache

from pxd.executors.mlx.split.cut_analysis import CutAnalysis, LayerCall
from pxd.executors.mlx.split.cut_values import (
    Arguments,
    CarriedValue,
    arguments_of,
    arrays_in,
    copy_arguments,
)
from pxd.executors.mlx.split.layers import CannotSplit, LayerList, Standin, find_layers

DRY_RUN_TOKENS = 3
# Sizes of the run that identifies the axes of carried values: no model uses them otherwise.
BATCH = 37
TOKENS = 41

CacheKind = tuple[Any, ...]


@dataclass(frozen=True)
class MlxSplitPlan:
    """The result of a dry run."""

    layers: int
    hidden_size: int
    vocab_size: int
    streams: tuple[int, ...] = ()  # the axis of residual streams, which `hidden_size` includes
    splits: tuple[int, ...] = ()  # layers before which the model may be cut
    kinds: tuple[CacheKind, ...] = ()  # kinds of the model's caches; equal ones make equal masks
    cache_of: dict[int, int] = field(default_factory=dict)  # by layer, the index of its cache
    tuple_length: int | None = None  # of what a layer returns; None for a bare hidden state
    hidden_at: Any = 0  # the layer argument that holds the hidden state
    # By cut, the values that cross it beside the hidden state.
    carried: dict[int, tuple[CarriedValue, ...]] = field(default_factory=dict)
    arguments: dict[int, Arguments] = field(default_factory=dict)  # by layer, if any are carried


def cache_kind(cache: Any) -> CacheKind:
    """Return a key that is equal for caches that make the same attention masks.

    It is (class name, window, number of state arrays), or "CacheList" followed by its parts' keys.
    """
    name = type(cache).__name__
    if name == "CacheList":
        return (name, *(cache_kind(part) for part in cache.caches))
    window = getattr(cache, "max_size", None) or getattr(cache, "chunk_size", None)
    return (name, window, len(cache.cache) if name == "ArraysCache" else None)


def plan_split(model: nn.Module, count: int) -> MlxSplitPlan:
    """Dry-run a skeleton of `count` layers. Raises `CannotSplit`.

    Errors from the model itself are passed on, because it would also fail in use.
    """
    # The random keys of initial weights depend on those of all earlier models; end that chain.
    mx.eval(mx.random.state)
    layer_list = find_layers(model)
    if len(layer_list.layers) != count:
        raise CannotSplit(
            f"its code has {len(layer_list.layers)} layers, its configuration {count}"
        )
    caches = make_prompt_cache(model)
    tokens = mx.zeros((1, DRY_RUN_TOKENS), mx.int32)
    calls, logits = _dry_run(model, layer_list, caches, tokens)
    if [call.layer for call in calls] != list(range(count)):
        raise CannotSplit("its layers are not called once each and in order")
    tuple_lengths = {
        None if isinstance(call.output, mx.array) else len(call.output) for call in calls
    }
    shapes = {(call.hidden.shape, call.hidden.dtype) for call in calls}
    if len(tuple_lengths) > 1 or len(shapes) > 1:
        raise CannotSplit("its layers do not all return the same kind of hidden state")
    shape = calls[0].hidden.shape
    declared_splits = getattr(model, "splits", None)
    # Expect (batch, tokens, hidden). A model that declares its splits may also have an axis of
    # parallel residual streams.
    if (len(shape) != 3 and declared_splits is None) or shape[:2] != (1, DRY_RUN_TOKENS):
        raise CannotSplit(f"its hidden state has the unusual shape {shape}")
    cache_of = _find_cache_indices(calls, caches)
    # The keys of `carried` are the allowed cuts, also where nothing extra crosses.
    if declared_splits is None:
        carried = _find_carried(model, layer_list, calls, CutAnalysis(calls, tokens, logits))
    else:
        carried = dict.fromkeys(declared_splits, ())
    # Layers that share a cache must stay in one stage.
    for index in set(cache_of.values()):
        users = [layer for layer, used in cache_of.items() if used == index]
        for cut in range(min(users) + 1, max(users) + 1):
            carried.pop(cut, None)
    return MlxSplitPlan(
        layers=count,
        hidden_size=math.prod(shape[2:]),
        streams=tuple(shape[2:-1]),
        vocab_size=logits.shape[-1],
        splits=tuple(carried),
        kinds=tuple(cache_kind(cache) for cache in caches),
        cache_of=cache_of,
        tuple_length=tuple_lengths.pop(),
        hidden_at=_hidden_at(calls),
        carried=carried,
        arguments={call.layer: call.arguments for call in calls} if any(carried.values()) else {},
    )


def _find_cache_indices(calls: list[LayerCall], caches: list[Any]) -> dict[int, int]:
    """Return for each layer that uses a cache the index of that cache in `caches`."""
    indices = {id(cache): index for index, cache in enumerate(caches)}
    cache_of = {}
    for call in calls:
        for argument in (*call.arguments.values(), *call.filled):
            if id(argument) in indices:
                cache_of[call.layer] = indices[id(argument)]
    return cache_of


def _dry_run(
    model: nn.Module, layer_list: LayerList, caches: list[Any], tokens: mx.array
) -> tuple[list[LayerCall], mx.array]:
    """Run the model without evaluating anything. Return its layers' calls, and the logits."""
    calls: list[LayerCall] = []

    def probe(index: int, layer: nn.Module, *args: Any, **kwargs: Any) -> Any:
        """Call a layer and record the call. The next layer gets a fresh array instead."""
        empty = [cache for cache in caches if cache.empty()]
        passed = arguments_of(args, kwargs)
        # Copy them now, because layers may change their arguments.
        arguments = copy_arguments(passed)
        arrays = arrays_in(passed)
        output = layer(*args, **kwargs)
        hidden = output if isinstance(output, mx.array) else output[0]
        fresh = mx.zeros(hidden.shape, hidden.dtype)
        calls.append(
            LayerCall(
                layer=index,
                arguments=arguments,
                arrays=arrays,
                made=list(arrays_in(passed).values()),
                # A cache counts as used by the layer that gets it or fills it.
                filled=[cache for cache in empty if not cache.empty()],
                output=output,
                returned=list(arrays_in({0: output}).values()),
                hidden=hidden,
                handed_on=fresh,
            )
        )
        return fresh if isinstance(output, mx.array) else (fresh, *output[1:])

    layers = list(layer_list.layers)
    # Without this, all calls of one compiled function would look like the same graph node.
    mx.disable_compile()
    layer_list.layers[:] = [
        Standin(layer, partial(probe, i, layer)) for i, layer in enumerate(layers)
    ]
    try:
        logits = model(tokens, cache=caches)
    finally:
        layer_list.layers[:] = layers
        mx.enable_compile()
    return calls, logits


def _hidden_at(calls: list[LayerCall]) -> Any:
    """Return the position or keyword of the argument in which layers get the hidden state."""
    for before, after in pairwise(calls):
        for key, value in after.arguments.items():
            if value is before.handed_on:
                return key
    # No layer got its predecessor's output directly, so assume the first argument.
    return next(iter(calls[0].arguments))


def _find_carried(
    model: nn.Module, layer_list: LayerList, calls: list[LayerCall], analysis: CutAnalysis
) -> dict[int, tuple[CarriedValue, ...]]:
    """Return the allowed cuts, each with the values that cross it beside the hidden state."""
    crossing = {cut: analysis.carried(cut) for cut in range(1, len(calls))}
    wanted = frozenset().union(*(value_ids for value_ids in crossing.values() if value_ids))
    specs = _describe_values(model, layer_list, calls, analysis, sorted(wanted)) if wanted else {}
    return {
        cut: tuple(specs[value] for value in sorted(value_ids))
        for cut, value_ids in crossing.items()
        if value_ids is not None and value_ids <= specs.keys()
    }


def _describe_values(
    model: nn.Module,
    layer_list: LayerList,
    calls: list[LayerCall],
    analysis: CutAnalysis,
    wanted: Sequence[int],
) -> dict[int, CarriedValue]:
    """Describe the values that have a separate part for each position.

    A second run, continuing a first one in bfloat16, shows which axis is which and the dtypes.
    """
    parameters = model.parameters()
    model.set_dtype(mx.bfloat16)
    caches = make_prompt_cache(model)
    try:
        # With one token cached, an axis over the context differs in size from one over new tokens.
        _dry_run(model, layer_list, caches, mx.zeros((BATCH, 1), mx.int32))
        later_calls, _ = _dry_run(model, layer_list, caches, mx.zeros((BATCH, TOKENS), mx.int32))
    finally:
        model.update(parameters)
    specs = {}
    for value_id in wanted:
        layer, path = analysis.uses[value_id][0]
        array = later_calls[layer].arrays[path]
        order = axes_of(calls[layer].arrays[path].shape, array.shape)
        if order is not None:
            specs[value_id] = CarriedValue(
                uses=tuple(analysis.uses[value_id]),
                order=order,
                rest=tuple(array.shape[axis] for axis in order[2:]),
                dtype=None if array.dtype == later_calls[layer].hidden.dtype else array.dtype,
            )
    return specs


def axes_of(first: tuple[int, ...], later: tuple[int, ...]) -> tuple[int, ...] | None:
    """Return the axes of a value, batch and position first, from its shapes in two dry runs.

    Return None if the shape changed in any other way, for example by growing with the context.
    """
    if later.count(BATCH) != 1 or later.count(TOKENS) != 1:
        return None
    before = {BATCH: 1, TOKENS: DRY_RUN_TOKENS}
    if first != tuple(before.get(size, size) for size in later):
        return None
    moving = [later.index(BATCH), later.index(TOKENS)]
    return (*moving, *(axis for axis in range(len(later)) if axis not in moving))
