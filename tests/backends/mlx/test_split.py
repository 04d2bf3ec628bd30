"""The dry run and the stages made by it, on toy models that each do one unusual thing."""

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import mlx.core as mx
import mlx.nn as nn
import pytest
from mlx_lm.models.cache import KVCache, RotatingKVCache

from pxd.backends.mlx.partial_stage import PartialMlxStage
from pxd.backends.mlx.split.layers import CannotSplit
from pxd.backends.mlx.split.split import (
    PROBE_BATCH_SIZE,
    PROBE_NUM_TOKENS,
    MlxSplitPlan,
    infer_axis_order,
    plan_split,
)
from pxd.backends.mlx.validation import supports_batches
from pxd.worker.checks.cached_results import cache_trial_results

HIDDEN, VOCABULARY, LAYERS = 8, 32, 4


class ToyLayer(nn.Module):
    """Adds a linear map of everything up to a position; the cache holds what came before."""

    def __init__(self) -> None:
        super().__init__()
        self.map = nn.Linear(HIDDEN, HIDDEN, bias=False)

    def __call__(self, x: mx.array, cache: Any, extra: Any = None) -> Any:
        made = self.map(x)[:, None]
        keys, _ = cache.update_and_fetch(made, made)
        out = x + keys.sum(axis=2)
        return out if extra is None else out + extra


Loop = Callable[["Toy", mx.array, mx.array, list[Any]], mx.array]


class Toy(nn.Module):
    """A model whose way through its layers is `loop(model, tokens, hidden, caches)`."""

    def __init__(self, loop: Loop) -> None:
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, HIDDEN)
        self.layers = [ToyLayer() for _ in range(LAYERS)]
        self.norm = nn.RMSNorm(HIDDEN)
        object.__setattr__(self, "loop", loop)
        object.__setattr__(self, "kinds", [KVCache] * LAYERS)

    def make_cache(self) -> list[Any]:
        return [kind() for kind in self.kinds]

    def __call__(self, tokens: mx.array, cache: list[Any]) -> mx.array:
        hidden = self.loop(self, tokens, self.embed(tokens), cache)
        return self.norm(hidden) @ self.embed.weight.T


def plain(model: Toy, tokens: mx.array, hidden: mx.array, caches: list[Any]) -> mx.array:
    for layer, cache in zip(model.layers, caches, strict=True):
        hidden = layer(hidden, cache)
    return hidden


def by_keyword(model: Toy, tokens: mx.array, hidden: mx.array, caches: list[Any]) -> mx.array:
    for layer, cache in zip(model.layers, caches, strict=True):
        hidden = layer(x=hidden, cache=cache)
    return hidden


def scaled_between(model: Toy, tokens: mx.array, hidden: mx.array, caches: list[Any]) -> mx.array:
    for layer, cache in zip(model.layers, caches, strict=True):
        hidden = layer(hidden * 0.5, cache)
    return hidden


def counting(model: Toy, tokens: mx.array, hidden: mx.array, caches: list[Any]) -> mx.array:
    """All layers are told the position by the cache of the first."""
    position = mx.array(caches[0].offset).reshape(-1, 1, 1)
    for layer, cache in zip(model.layers, caches, strict=True):
        hidden = layer(hidden, cache, extra=position * 0.1)
    return hidden


def looks_back(model: Toy, tokens: mx.array, hidden: mx.array, caches: list[Any]) -> mx.array:
    """The third layer also gets what the second made of the first one's output."""
    first = model.layers[0](hidden, caches[0])
    second = model.layers[1](first, caches[1])
    third = model.layers[2](second, caches[2], extra=first)
    return model.layers[3](third, caches[3])


def from_embedding(model: Toy, tokens: mx.array, hidden: mx.array, caches: list[Any]) -> mx.array:
    start = hidden
    for layer, cache in zip(model.layers, caches, strict=True):
        hidden = layer(hidden, cache, extra=start)
    return hidden


def mixed_in(model: Toy, tokens: mx.array, hidden: mx.array, caches: list[Any]) -> mx.array:
    """What no layer is given as it is cannot be given to one in another stage either."""
    start = hidden
    for layer, cache in zip(model.layers, caches, strict=True):
        hidden = layer(hidden + 0.1 * start, cache)
    return hidden


def grown(model: Toy, tokens: mx.array, hidden: mx.array, caches: list[Any]) -> mx.array:
    """Layers are given a sum of what came before, which the model itself keeps."""
    seen = hidden
    for layer, cache in zip(model.layers, caches, strict=True):
        made = layer(hidden, cache, extra=seen)
        seen, hidden = seen + hidden, made
    return hidden


def shared_cache(model: Toy, tokens: mx.array, hidden: mx.array, caches: list[Any]) -> mx.array:
    for layer, cache in zip(model.layers, [*caches[:2], caches[1], caches[3]], strict=True):
        hidden = layer(hidden, cache)
    return hidden


def twice(model: Toy, tokens: mx.array, hidden: mx.array, caches: list[Any]) -> mx.array:
    return plain(model, tokens, plain(model, tokens, hidden, caches), caches)


def shares_when_long(model: Toy, _: mx.array, hidden: mx.array, caches: list[Any]) -> mx.array:
    """Beyond 2,048 positions, layer 2 reuses what layer 1 has made, like an indexer's choice."""
    first = model.layers[1](model.layers[0](hidden, caches[0]), caches[1])
    choice = caches[1].keys.max() if caches[1].offset > 2048 else None
    return model.layers[3](model.layers[2](first, caches[2], extra=choice), caches[3])


def fuses_decodes(model: Toy, tokens: mx.array, hidden: mx.array, caches: list[Any]) -> mx.array:
    """A single token gets the layers' weights without a call of the layers."""
    if tokens.shape[1] > 1:
        return plain(model, tokens, hidden, caches)
    for layer in model.layers:
        hidden = layer.map(hidden)
    return hidden


class LookupLayer(ToyLayer):
    """Looks up the token ids on the host, which leaves no trace of them in the graph."""

    def __call__(self, x: mx.array, cache: Any, extra: Any = None) -> Any:
        return super().__call__(x, cache, mx.array(extra.tolist())[..., None] % 7)


def with_token_ids(model: Toy, tokens: mx.array, hidden: mx.array, caches: list[Any]) -> mx.array:
    for layer, cache in zip(model.layers, caches, strict=True):
        hidden = layer(hidden, cache, extra=tokens)
    return hidden


def make(loop: Loop, kinds: list[Callable[[], Any]] | None = None) -> Toy:
    mx.random.seed(3)
    model = Toy(loop)
    if loop is with_token_ids:
        model.layers = [LookupLayer() for _ in range(LAYERS)]
    if kinds:
        object.__setattr__(model, "kinds", kinds)
    return model


def part(loop: Loop, start: int, end: int, kinds: list[Any] | None = None) -> PartialMlxStage:
    model = make(loop, kinds)
    stage = PartialMlxStage(model, plan_split(model, LAYERS), start, end)
    stage.install_layer_wrappers()
    return stage


def plan_of(loop: Loop) -> MlxSplitPlan:
    return plan_split(make(loop), LAYERS)


@pytest.mark.parametrize("loop", [plain, by_keyword, scaled_between, counting])
def test_plan_split_allows_every_cut_of_a_sequential_model(loop: Loop) -> None:
    plan = plan_of(loop)
    assert plan.splits == (1, 2, 3)
    assert (plan.num_layers, plan.hidden_size, plan.vocab_size) == (LAYERS, HIDDEN, VOCABULARY)
    assert plan.cache_index_by_layer == {0: 0, 1: 1, 2: 2, 3: 3}


@pytest.mark.parametrize(
    ("loop", "splits"),
    [
        (looks_back, (1, 3)),
        (shares_when_long, (1, 3)),
        (shared_cache, (1, 3)),
        (mixed_in, ()),
        (grown, (3,)),
    ],
)
def test_plan_split_forbids_cuts_across_skip_connections_or_shared_caches(
    loop: Loop, splits: tuple[int, ...]
) -> None:
    assert plan_of(loop).splits == splits


@pytest.mark.parametrize(("loop", "carried"), [(from_embedding, [1, 1, 1]), (plain, [0, 0, 0])])
def test_extra_layer_inputs_are_carried_across_cuts_as_added_columns(
    loop: Loop, carried: list[int]
) -> None:
    plan = plan_of(loop)
    assert plan.splits == (1, 2, 3)
    assert [len(plan.carried[cut]) for cut in plan.splits] == carried
    stage = part(loop, 1, 2)
    for dtype in (mx.float32, mx.bfloat16):
        assert stage.input_width(dtype) == HIDDEN * (1 + carried[0])
        assert stage.output_width(dtype) == HIDDEN * (1 + carried[1])


@pytest.mark.parametrize("loop", [twice, fuses_decodes])
def test_layers_that_are_called_twice_or_bypassed_cannot_be_split(loop: Loop) -> None:
    with pytest.raises(CannotSplit, match="once each"):
        plan_of(loop)


@pytest.mark.parametrize("loop", [shares_when_long, from_embedding, with_token_ids])
def test_a_repeated_load_finds_the_same_cuts_with_one_dry_run(loop: Loop) -> None:
    with cache_trial_results({}) as outcomes:
        first = plan_of(loop)
    model = make(loop)
    counted_loop = Mock(side_effect=loop)
    object.__setattr__(model, "loop", counted_loop)
    with cache_trial_results(outcomes):
        assert plan_split(model, LAYERS).carried == first.carried
    assert counted_loop.call_count == 1


def test_a_model_without_one_list_of_layers_cannot_be_split() -> None:
    model = make(plain)
    object.__setattr__(model, "layers", tuple(model.layers))
    with pytest.raises(CannotSplit, match="not one list"):
        plan_split(model, LAYERS)


def test_plan_split_rejects_a_layer_count_that_differs_from_the_config() -> None:
    with pytest.raises(CannotSplit, match="code has 4 layers, its configuration 5"):
        plan_split(make(plain), LAYERS + 1)


@pytest.mark.parametrize(
    ("first", "later", "axes"),
    [
        ((1, 3, 8), (PROBE_BATCH_SIZE, PROBE_NUM_TOKENS, 8), (0, 1, 2)),
        ((5, 1, 3), (5, PROBE_BATCH_SIZE, PROBE_NUM_TOKENS), (1, 2, 0)),
        ((1, 2, 3, 8), (PROBE_BATCH_SIZE, 2, PROBE_NUM_TOKENS, 8), (0, 2, 1, 3)),
        # All positions so far, as keys and values are, or a choice among them for each position.
        ((1, 2, 3, 8), (PROBE_BATCH_SIZE, 2, PROBE_NUM_TOKENS + 1, 8), None),
        ((1, 3, 3), (PROBE_BATCH_SIZE, PROBE_NUM_TOKENS, PROBE_NUM_TOKENS + 1), None),
        # The same for all positions, or for all of a batch.
        ((1, 8), (PROBE_BATCH_SIZE, 8), None),
        ((3, 8), (PROBE_NUM_TOKENS, 8), None),
        # A mask.
        ((3, 3), (PROBE_NUM_TOKENS, PROBE_NUM_TOKENS + 1), None),
        ((1, 3, 8), (PROBE_BATCH_SIZE, 8), None),
    ],
)
def test_infer_axis_order_finds_batch_and_token_axes_or_returns_none(
    first: tuple[int, ...], later: tuple[int, ...], axes: tuple[int, ...] | None
) -> None:
    assert infer_axis_order(first, later) == axes


def test_plan_split_leaves_layers_unchanged_and_allocates_no_memory() -> None:
    model = make(plain)
    layers = list(model.layers)
    # The keys of random numbers are its own affair.
    mx.eval(mx.random.state)
    before = mx.get_active_memory()
    plan_split(model, LAYERS)
    assert all(a is b for a, b in zip(model.layers, layers, strict=True))
    assert mx.get_active_memory() == before


WINDOWED: list[Any] = [lambda: RotatingKVCache(max_size=6), KVCache, KVCache, KVCache]


@pytest.mark.parametrize("kinds", [None, WINDOWED])
@pytest.mark.parametrize(
    "loop", [plain, by_keyword, scaled_between, counting, from_embedding, with_token_ids]
)
def test_stages_compute_what_the_whole_model_does(loop: Loop, kinds: list[Any] | None) -> None:
    whole = make(loop, kinds)
    stages = [part(loop, start, end, kinds) for start, end in ((0, 1), (1, 2), (2, 3), (3, 4))]
    caches, parts = whole.make_cache(), [stage.make_caches() for stage in stages]
    for tokens in ([[1, 2, 3, 4, 5, 6, 7, 8]], [[9]], [[10]], [[11, 12]]):
        wanted = whole(mx.array(tokens), caches)
        got = mx.array(tokens)
        for stage, held in zip(stages, parts, strict=True):
            got = stage.forward(got, held)
        assert mx.array_equal(got, wanted).item()


def test_scaling_between_layers_at_a_cut_is_left_to_the_next_stage() -> None:
    """`scaled_between` halves the hidden state between layers; only the next stage may do so."""
    outgoing = part(scaled_between, 0, 2)
    hidden = outgoing.forward(mx.array([[1, 2]]), outgoing.make_caches())
    model = make(scaled_between)
    caches = model.make_cache()
    wanted = model.embed(mx.array([[1, 2]]))
    for i in (0, 1):
        wanted = model.layers[i](wanted * 0.5, caches[i])
    assert mx.array_equal(hidden, wanted).item()


def test_validation_finds_which_models_can_decode_in_batches() -> None:
    def absolute(model: Toy, tokens: mx.array, hidden: mx.array, caches: Any) -> mx.array:
        """Takes the number of columns for the position."""
        for layer, cache in zip(model.layers, caches, strict=True):
            hidden = layer(hidden, cache, extra=0.1 * cache.size())
        return hidden

    assert supports_batches(part(plain, 1, 3), mx.float32)
    assert supports_batches(part(counting, 1, 3), mx.float32)
    assert not supports_batches(part(absolute, 1, 3), mx.float32)
    assert not supports_batches(part(counting, 1, 3, [NoBatches] * LAYERS), mx.float32)


class NoBatches(KVCache):
    merge = None
