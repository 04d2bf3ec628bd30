"""Traces a model to find out between which layers it may be cut into pipeline stages.

MLX is lazy, so a model without loaded weights runs in a moment as long as nothing is evaluated. In
this dry run, each layer's output is replaced with a placeholder before the next layer sees it. Any
dependency on an earlier layer that remains in the graph must therefore bypass the hidden state. If
it is one of the layer's arguments, it can be sent along with the hidden state. Otherwise the model
cannot be cut there.

Some dependencies exist only in long contexts. In sparse attention, an indexer chooses the positions
to attend to once there are too many, and later layers may reuse its choice. So the dry run is
repeated with caches that pretend to be long, and a cut must pass both. Cut i lies before layer i.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import mlx.core as mx
import mlx.nn as nn
from mlx_lm.models.cache import make_prompt_cache

from pxd.backends.mlx.split.cut_analysis import CutAnalysis, LayerCall
from pxd.backends.mlx.split.cut_values import (
    Arguments,
    CarriedValue,
    ValueUse,
    copy_arguments,
    find_arrays,
    merge_arguments,
)
from pxd.backends.mlx.split.layers import CannotSplit, LayerList, LayerProxy, find_layers
from pxd.worker.checks.cached_results import run_once

DRY_RUN_TOKENS = 3
# Sizes of the run that identifies the axes of carried values: no model uses them otherwise.
PROBE_BATCH_SIZE = 37
PROBE_NUM_TOKENS = 41
LONG_CONTEXT = 1 << 17
"""More positions than any indexer chooses."""

CarriedByCut = dict[int, tuple[CarriedValue, ...]]
"""The allowed cuts, each with the values that cross it beside the hidden state, if any."""


class CacheKind(NamedTuple):
    """A key that is equal for caches from which a model builds the same attention masks."""

    class_name: str
    window: int | None = None
    num_state_arrays: int | None = None
    parts: tuple["CacheKind", ...] = ()  # of a `CacheList`


@dataclass(frozen=True)
class MlxSplitPlan:
    """The result of a dry run."""

    num_layers: int
    hidden_size: int  # of all residual streams together
    vocab_size: int
    stream_shape: tuple[int, ...] = ()  # (4,) if hidden states are (batch, tokens, 4, dim)
    splits: tuple[int, ...] = ()  # layers before which the model may be cut
    cache_kinds: tuple[CacheKind, ...] = ()  # one for each of the model's caches
    cache_index_by_layer: dict[int, int] = field(default_factory=dict)
    output_tuple_length: int | None = None  # None if layers return a bare array
    hidden_argument: int | str = 0  # the position or keyword at which layers get hidden states
    carried: CarriedByCut = field(default_factory=dict)
    # By layer, its arguments in the dry run. Empty unless some value is carried.
    traced_arguments: dict[int, Arguments] = field(default_factory=dict)


def _get_cache_kind(cache: Any) -> CacheKind:
    name = type(cache).__name__
    if name == "CacheList":
        return CacheKind(name, parts=tuple(_get_cache_kind(part) for part in cache.caches))
    window = getattr(cache, "max_size", None) or getattr(cache, "chunk_size", None)
    num_state_arrays = len(cache.cache) if name == "ArraysCache" else None
    return CacheKind(name, window, num_state_arrays)


def plan_split(model: nn.Module, num_layers: int) -> MlxSplitPlan:
    """Dry-run a skeleton of `num_layers` layers. Raises `CannotSplit`.

    Errors from the model itself are passed on, because it would also fail in use.
    """
    # The random keys of initial weights depend on those of all earlier models; end that chain.
    mx.eval(mx.random.state)
    layer_list = find_layers(model)
    if len(layer_list.layers) != num_layers:
        raise CannotSplit(
            f"its code has {len(layer_list.layers)} layers, its configuration {num_layers}"
        )
    caches = make_prompt_cache(model)
    tokens = mx.zeros((1, DRY_RUN_TOKENS), mx.int32)
    calls, logits = _dry_run(model, layer_list, caches, tokens)
    if not _are_in_order(calls, num_layers):
        raise CannotSplit("its layers are not called once each and in order")
    tuple_lengths = {
        None if isinstance(call.output, mx.array) else len(call.output) for call in calls
    }
    shapes = {(call.hidden.shape, call.hidden.dtype) for call in calls}
    if len(tuple_lengths) > 1 or len(shapes) > 1:
        raise CannotSplit("its layers do not all return the same kind of hidden state")
    shape = calls[0].hidden.shape
    # Expect (batch, tokens, hidden), perhaps with an axis of parallel residual streams.
    if shape[:2] != (1, DRY_RUN_TOKENS):
        raise CannotSplit(f"its hidden state has the unusual shape {shape}")
    cache_index_by_layer = _find_cache_indices(calls, caches)

    def find_cuts() -> CarriedByCut:
        carried = _find_carried(model, layer_list, calls, tokens, logits)
        return _drop_cuts_that_fail_in_long_contexts(model, layer_list, caches, carried)

    carried = _find_once(find_cuts)
    for cut in _find_cuts_within_shared_caches(cache_index_by_layer):
        carried.pop(cut, None)
    return MlxSplitPlan(
        num_layers=num_layers,
        hidden_size=math.prod(shape[2:]),
        stream_shape=tuple(shape[2:-1]),
        vocab_size=logits.shape[-1],
        splits=tuple(carried),
        cache_kinds=tuple(_get_cache_kind(cache) for cache in caches),
        cache_index_by_layer=cache_index_by_layer,
        output_tuple_length=tuple_lengths.pop(),
        hidden_argument=_find_hidden_argument(calls),
        carried=carried,
        traced_arguments={call.layer: call.arguments for call in calls}
        if any(carried.values())
        else {},
    )


def _are_in_order(calls: list[LayerCall], num_layers: int) -> bool:
    return [call.layer for call in calls] == list(range(num_layers))


class _SavedValue(NamedTuple):
    """A `CarriedValue` in types that msgpack has, and the cuts that it crosses."""

    cuts: list[int]
    uses: tuple[tuple[int, tuple[int | str, ...]], ...]
    axis_order: tuple[int, ...]
    feature_shape: tuple[int, ...]
    dtype: str | None
    vocab_size: int


class _SavedCuts(NamedTuple):
    cuts: list[int]
    values: list[_SavedValue]


def _find_once(find_cuts: Callable[[], CarriedByCut]) -> CarriedByCut:
    """Call `find_cuts`, unless an earlier load of this stage has: it takes several dry runs."""

    def find_and_save() -> _SavedCuts:
        carried = find_cuts()
        values = {value for crossing in carried.values() for value in crossing}
        saved_values = [
            _SavedValue(
                cuts=[cut for cut, crossing in carried.items() if value in crossing],
                uses=value.uses,
                axis_order=value.axis_order,
                feature_shape=value.feature_shape,
                dtype=None if value.dtype is None else str(value.dtype).rpartition(".")[2],
                vocab_size=value.vocab_size,
            )
            # Both stages at a cut must pack its values in the same order.
            for value in sorted(values, key=lambda value: repr(value.uses))
        ]
        return _SavedCuts(list(carried), saved_values)

    saved = run_once("cuts", _SavedCuts, find_and_save)
    carried: CarriedByCut = dict.fromkeys(saved.cuts, ())
    for saved_value in saved.values:
        value = CarriedValue(
            uses=tuple(ValueUse(*use) for use in saved_value.uses),
            axis_order=saved_value.axis_order,
            feature_shape=saved_value.feature_shape,
            dtype=None if saved_value.dtype is None else getattr(mx, saved_value.dtype),
            vocab_size=saved_value.vocab_size,
        )
        for cut in saved_value.cuts:
            carried[cut] += (value,)
    return carried


def _drop_cuts_that_fail_in_long_contexts(
    model: nn.Module, layer_list: LayerList, caches: list[Any], carried: CarriedByCut
) -> CarriedByCut:
    """Keep the cuts that exactly the same values cross when `caches` are long.

    A prefill and a decode are both tried, because models often have separate code for each.
    """
    _lengthen(caches)
    for num_tokens in (DRY_RUN_TOKENS, 1):
        if not carried:
            break
        tokens = mx.zeros((1, num_tokens), mx.int32)
        calls, logits = _dry_run(model, layer_list, caches, tokens)
        if not _are_in_order(calls, len(layer_list.layers)):
            raise CannotSplit("its layers are not called once each and in order in every pass")
        analysis = CutAnalysis(calls, tokens, logits)
        carried = {
            cut: values
            for cut, values in carried.items()
            if _find_crossing_sizes(analysis, calls, cut)
            == {value.uses: num_tokens * value.size for value in values}
        }
    return carried


def _find_crossing_sizes(
    analysis: CutAnalysis, calls: list[LayerCall], cut: int
) -> dict[tuple[ValueUse, ...], int] | None:
    """Return the number of elements of each value that crosses `cut`, keyed by the value's uses.

    Return None if the cut is impossible.
    """
    value_ids = analysis.find_carried_values(cut)
    if value_ids is None:
        return None
    sizes = {}
    for value_id in value_ids:
        uses = tuple(analysis.uses[value_id])
        sizes[uses] = calls[uses[0].layer].argument_arrays[uses[0].path].size
    return sizes


def _lengthen(caches: Sequence[Any]) -> None:
    """Make used caches look as if they held `LONG_CONTEXT` more positions. This stays lazy."""
    for cache in caches:
        _lengthen(getattr(cache, "caches", ()))
        if getattr(cache, "keys", None) is not None:
            shapes = [
                (*kv.shape[:2], LONG_CONTEXT, kv.shape[3]) for kv in (cache.keys, cache.values)
            ]
            cache.update_and_fetch(*(mx.zeros(shape, cache.keys.dtype) for shape in shapes))


def _find_cuts_within_shared_caches(cache_index_by_layer: dict[int, int]) -> set[int]:
    """Return the cuts that would separate layers with one cache: 3 and 4, for layers 2 and 4."""
    cuts: set[int] = set()
    for index in set(cache_index_by_layer.values()):
        users = [layer for layer, used in cache_index_by_layer.items() if used == index]
        cuts.update(range(min(users) + 1, max(users) + 1))
    return cuts


def _find_cache_indices(calls: list[LayerCall], caches: list[Any]) -> dict[int, int]:
    """Return for each layer that uses a cache the index of that cache in `caches`."""
    indices = {id(cache): index for index, cache in enumerate(caches)}
    cache_index_by_layer = {}
    for call in calls:
        for argument in (*call.arguments.values(), *call.filled_caches):
            if id(argument) in indices:
                cache_index_by_layer[call.layer] = indices[id(argument)]
    return cache_index_by_layer


def _dry_run(
    model: nn.Module, layer_list: LayerList, caches: list[Any], tokens: mx.array
) -> tuple[list[LayerCall], mx.array]:
    """Run the model without evaluating anything. Return its layers' calls, and the logits."""
    calls: list[LayerCall] = []
    # `tokens` stands for the input of layer 0. As an argument, the ids need a node of their own.
    token_ids = tokens + 0

    def trace_layer(index: int, layer: nn.Module, *args: Any, **kwargs: Any) -> Any:
        """Call a layer and record the call. The next layer gets a fresh array instead."""
        empty = [cache for cache in caches if cache.empty()]
        passed = merge_arguments(args, kwargs)
        id_keys = [key for key, value in passed.items() if value is tokens]
        passed |= dict.fromkeys(id_keys, token_ids)
        # Copy them now, because layers may change their arguments.
        arguments = copy_arguments(passed)
        argument_arrays = find_arrays(passed)
        # The layer itself gets unrelated ids, so that only `token_ids` shows up as its source.
        given = passed | dict.fromkeys(id_keys, mx.zeros(tokens.shape, tokens.dtype))
        output = layer(*(given[i] for i in range(len(args))), **{key: given[key] for key in kwargs})
        hidden = output if isinstance(output, mx.array) else output[0]
        if id_keys:
            # A layer may evaluate the ids, as for a lookup on the host, and the graph then forgets
            # them. So every layer that gets them counts as reading them.
            hidden = mx.depends(hidden, token_ids)
        placeholder = mx.zeros(hidden.shape, hidden.dtype)
        calls.append(
            LayerCall(
                layer=index,
                arguments=arguments,
                argument_arrays=argument_arrays,
                argument_arrays_after=list(find_arrays(passed).values()),
                token_id_paths=[(key,) for key in id_keys],
                # A cache counts as used by the layer that gets it or fills it.
                filled_caches=[cache for cache in empty if not cache.empty()],
                output=output,
                output_arrays=list(find_arrays({0: output}).values()),
                hidden=hidden,
                hidden_placeholder=placeholder,
            )
        )
        return placeholder if isinstance(output, mx.array) else (placeholder, *output[1:])

    layers = list(layer_list.layers)
    # Without this, all calls of one compiled function would look like the same graph node.
    mx.disable_compile()
    layer_list.layers[:] = [
        LayerProxy(layer, partial(trace_layer, i, layer)) for i, layer in enumerate(layers)
    ]
    try:
        logits = model(tokens, cache=caches)
    finally:
        layer_list.layers[:] = layers
        mx.enable_compile()
    return calls, logits


def _find_hidden_argument(calls: list[LayerCall]) -> Any:
    """Return the position or keyword of the argument in which layers get the hidden state."""
    for previous, after in pairwise(calls):
        for key, value in after.arguments.items():
            if value is previous.hidden_placeholder:
                return key
    # No layer got its predecessor's output directly, so assume the first argument.
    return next(iter(calls[0].arguments))


def _find_carried(
    model: nn.Module,
    layer_list: LayerList,
    calls: list[LayerCall],
    tokens: mx.array,
    logits: mx.array,
) -> CarriedByCut:
    """Return the cuts that the dry run from `tokens` to `logits` allows."""
    analysis = CutAnalysis(calls, tokens, logits)
    value_ids_by_cut = {}
    all_value_ids: set[int] = set()
    for cut in range(1, len(calls)):
        value_ids = analysis.find_carried_values(cut)
        if value_ids is not None:
            value_ids_by_cut[cut] = value_ids
            all_value_ids |= value_ids
    sendable = {}
    if all_value_ids:
        sendable = _describe_values(model, layer_list, calls, analysis, sorted(all_value_ids))
    return {
        cut: tuple(sendable[value_id] for value_id in sorted(value_ids))
        for cut, value_ids in value_ids_by_cut.items()
        if value_ids <= sendable.keys()
    }


def _describe_values(
    model: nn.Module,
    layer_list: LayerList,
    calls: list[LayerCall],
    analysis: CutAnalysis,
    value_ids: Sequence[int],
) -> dict[int, CarriedValue]:
    """Describe the values that can be sent, which are those with a batch axis and a token axis.

    The model is traced again with distinctive sizes, to identify those axes. That trace uses
    bfloat16, to show which values keep a dtype of their own.
    """
    parameters = model.parameters()
    model.set_dtype(mx.bfloat16)
    caches = make_prompt_cache(model)
    try:
        # With one token cached, an axis over the context differs in size from one over new tokens.
        _dry_run(model, layer_list, caches, mx.zeros((PROBE_BATCH_SIZE, 1), mx.int32))
        probe_calls, probe_logits = _dry_run(
            model, layer_list, caches, mx.zeros((PROBE_BATCH_SIZE, PROBE_NUM_TOKENS), mx.int32)
        )
    finally:
        model.update(parameters)
    specs = {}
    for value_id in value_ids:
        layer, path = analysis.uses[value_id][0]  # All uses have the same array.
        array = probe_calls[layer].argument_arrays[path]
        axis_order = infer_axis_order(calls[layer].argument_arrays[path].shape, array.shape)
        is_token_ids = path in calls[layer].token_id_paths
        # Other integers are indices with no known bound, which a stage must not take from a peer.
        is_sendable = is_token_ids or not mx.issubdtype(array.dtype, mx.integer)
        if axis_order is not None and is_sendable:
            specs[value_id] = CarriedValue(
                uses=tuple(analysis.uses[value_id]),
                axis_order=axis_order,
                feature_shape=tuple(array.shape[axis] for axis in axis_order[2:]),
                dtype=None if array.dtype == probe_calls[layer].hidden.dtype else array.dtype,
                vocab_size=probe_logits.shape[-1] if is_token_ids else 0,
            )
    return specs


def infer_axis_order(
    first_shape: tuple[int, ...], probe_shape: tuple[int, ...]
) -> tuple[int, ...] | None:
    """Return the axes of a value, batch and position first, from its shapes in two dry runs.

    For example, (8, 1, 3) and then (8, 37, 41) give (1, 2, 0).

    Return None if the shape changed in any other way, for example by growing with the context.
    """
    if probe_shape.count(PROBE_BATCH_SIZE) != 1 or probe_shape.count(PROBE_NUM_TOKENS) != 1:
        return None
    previous = {PROBE_BATCH_SIZE: 1, PROBE_NUM_TOKENS: DRY_RUN_TOKENS}
    if first_shape != tuple(previous.get(size, size) for size in probe_shape):
        return None
    leading_axes = [probe_shape.index(PROBE_BATCH_SIZE), probe_shape.index(PROBE_NUM_TOKENS)]
    return (*leading_axes, *(axis for axis in range(len(probe_shape)) if axis not in leading_axes))
