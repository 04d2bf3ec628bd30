"""Undoes rejected draft tokens in a request's state, without a second pass of the model.

A sliding window still has its oldest positions right after the pass, so it is only cut elsewhere.
A Gated DeltaNet layer keeps its earlier state and the inputs of its recurrence, and repeats only
that for the accepted tokens, as mlx-vlm does for Mamba. This reads no weight matrix, and takes the
memory of one snapshot for a draft of any length. The inputs count as the step's working memory.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import mlx.core as mx
from mlx_lm.models.cache import ArraysCache, RotatingKVCache

from pxd.backends.mlx.cache.state import get_state_caches, write_window
from pxd.backends.mlx.patches import Call, wrapping_delta_nets
from pxd.backends.mlx.stage import Caches, MlxStage, make_dummy_inputs

_NUM_TOKEN_INPUTS = 5
"""`gated_delta_update` begins with q, k, v, a and b, each ``(1, tokens, …)``."""


class _DeltaNetCall(NamedTuple):
    """What a layer has computed its new state from."""

    conv_input: mx.array  # the earlier state and the new tokens, (1, positions, channels)
    update: Call
    args: tuple[Any, ...]

    def undo(self, cache: ArraysCache, count: int) -> None:
        num_positions = cache.cache[0].shape[1]
        conv_state = self.conv_input[:, -num_positions - count : -count]
        accepted = [array[:, :-count] for array in self.args[:_NUM_TOKEN_INPUTS]]
        _, state = self.update(*accepted, *self.args[_NUM_TOKEN_INPUTS:])
        cache.cache = [mx.contiguous(conv_state), state]


def _undo_window(cache: RotatingKVCache, arrays: list[mx.array], count: int) -> None:
    accepted = [array[:, :, :-count] for array in arrays]
    window = [array[:, :, -cache.max_size :] for array in accepted]
    write_window(cache, window, cache.offset - count)


class DraftStates:
    """Records one pass of several tokens on a request's own caches."""

    def __init__(self, caches: Caches) -> None:
        self._caches = get_state_caches(caches)
        self._undos: list[Callable[[int], None]] = []
        self.is_complete = True  # False if the pass has changed another kind of state

    @contextmanager
    def record(self) -> Iterator[None]:
        """Build the pass within this block, and call `compact_state` only after it."""
        conv_inputs = []
        calls = {}  # by the id of the new state

        def convolve(original: Call, layer: Any, inputs: mx.array) -> Any:
            conv_inputs.append(inputs)
            return original(layer, inputs)

        def update(original: Call, *args: Any, **kwargs: Any) -> Any:
            output, state = original(*args, **kwargs)
            calls[id(state)] = _DeltaNetCall(conv_inputs.pop(), partial(original, **kwargs), args)
            return output, state

        with wrapping_delta_nets(convolve, update):
            yield
        for cache in self._caches:
            if type(cache) is RotatingKVCache:
                self._undos.append(partial(_undo_window, cache, [cache.keys, cache.values]))
            elif call := calls.get(id(cache.cache[-1])):
                self._undos.append(partial(call.undo, cache))
            elif any(array is not None for array in cache.cache):
                self.is_complete = False

    def undo(self, count: int) -> None:
        """Undo the last `count` tokens of the pass: at least one, and not all. Call this once."""
        while self._undos:
            self._undos.pop()(count)
        # This frees the earlier state, while the host builds the next pass.
        mx.async_eval([cache.state for cache in self._caches])  # type: ignore[no-untyped-call]


def can_keep_draft_states(stage: MlxStage, dtype: mx.Dtype) -> bool:
    """Whether `DraftStates` covers all state of a stage that has a `CacheLayout`, by a dry run."""
    caches = stage.make_caches()
    inputs = make_dummy_inputs(stage, 2, dtype)
    states = DraftStates(caches)
    with states.record():
        stage.forward(inputs, caches)
    windows = [cache for cache in get_state_caches(caches) if type(cache) is RotatingKVCache]
    if not (states.is_complete and windows):
        return states.is_complete
    # Some models feed a short pass to their windows token by token, which overwrites the oldest
    # positions. A window that is written in place has room for more than its four tokens.
    stage.forward(inputs, caches)
    return all(window.keys.shape[2] <= 4 for window in windows)
