"""Inputs come from other nodes: whatever passes their bounds, a plan can be made from it."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.planning.links import Link
from pxd.planning.model import DeviceOffer, Experts, MeasuredSpeed, ModelCost
from pxd.planning.replan import replan
from pxd.planning.result import PlanInputs, ReplanInputs

from .clusters import SETTINGS

LEAST = 5e-324
SIZES = st.one_of(st.sampled_from((0, 1, 1 << 60)), st.integers(0, 1 << 40))
SPEEDS = st.one_of(st.sampled_from((0.0, LEAST, 1e-300, 1e12)), st.floats(0, 1e12))
SECONDS = st.one_of(st.sampled_from((0.0, LEAST, 1e9)), st.floats(0, 1e9))
EXPERTS = st.one_of(st.none(), st.builds(Experts, SIZES, SIZES, SIZES))


@st.composite
def costs(draw: st.DrawFn) -> ModelCost:
    layers = draw(st.integers(1, 6))
    each = st.lists(SIZES, min_size=layers, max_size=layers).map(tuple)
    perhaps = st.one_of(st.just(()), each)
    experts = st.lists(EXPERTS, min_size=layers, max_size=layers).map(tuple)
    return ModelCost(
        layer_bytes=draw(each),
        embedding_bytes=draw(SIZES),
        lm_head_bytes=draw(SIZES),
        tied=draw(st.booleans()),
        kv_bytes_per_token=draw(each),
        splits=draw(st.lists(SIZES | st.integers(0, layers), max_size=8).map(tuple)),
        layer_flops=draw(perhaps),
        attention_flops=draw(perhaps),
        windows=draw(perhaps),
        state_bytes=draw(perhaps),
        experts=draw(st.one_of(st.just(()), experts)),
        lm_head_flops=draw(SIZES),
        hidden_size=draw(SIZES),
        activation_bytes=draw(st.integers(1, 16)),
        context=draw(SIZES),
    )


@st.composite
def all_inputs(draw: st.DrawFn) -> PlanInputs:
    names = "abc"[: draw(st.integers(1, 3))]
    layers = st.integers(0, 6)
    measured = st.one_of(st.none(), st.builds(MeasuredSpeed, layers, layers, SECONDS, SECONDS))
    offers = [
        DeviceOffer(
            name,
            memory=draw(SIZES),
            tflops=draw(SPEEDS),
            bandwidth=draw(SPEEDS),
            max_layers=draw(st.one_of(st.none(), SIZES)),
            measured=draw(measured),
            taken=draw(SIZES),
        )
        for name in names
    ]
    ends = st.sampled_from(names)
    links = draw(st.lists(st.builds(Link, ends, ends, SECONDS, SPEEDS), max_size=4))
    return PlanInputs(
        model=draw(costs()), offers=tuple(offers), settings=SETTINGS, links=tuple(links)
    )


@pytest.mark.slow
@given(all_inputs())
def test_replan_returns_pipelines_or_shortage_for_extreme_inputs(inputs: PlanInputs) -> None:
    assert inputs.model.is_consistent
    with np.errstate(all="ignore"):
        plan = replan(ReplanInputs(inputs=inputs, rebalance=True))
    nodes = [stage.node for line in plan.pipelines for stage in line.stages]
    assert len(set(nodes)) == len(nodes)
    assert bool(plan.pipelines) != (plan.shortage is not None)
