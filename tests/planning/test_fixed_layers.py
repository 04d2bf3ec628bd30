"""A node with `--layers` holds exactly these, and the ranges must cover the model."""

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from pxd.planning.context import make_plan_settings
from pxd.planning.model import DeviceOffer, ModelCost, Placement, make_device_id
from pxd.planning.replan import choose_replan_context, replan
from pxd.planning.result import PlanInputs, ReplanInputs
from pxd.views.shortage import explain_shortage
from tests.planning.clusters import GIB, model_of, objective_of, placements_of

MODEL = model_of(8, 1.0, embedding_bytes=0, lm_head_bytes=0, context=2048)


def machine(
    name: str,
    layers: int,
    fixed: tuple[int, int] | None = None,
    speed: float = 100,
    device: int = 0,
) -> DeviceOffer:
    """It has memory for so many `layers` of `MODEL`."""
    memory = layers * GIB + make_plan_settings(MODEL).working_bytes + GIB // 2
    return DeviceOffer(
        make_device_id(name, device), memory, speed, speed, device=device, fixed_layers=fixed
    )


def planned(
    *offers: DeviceOffer, previous: Sequence[Placement] = (), model: ModelCost = MODEL
) -> tuple[tuple[Placement, ...], str]:
    inputs = PlanInputs(model=model, offers=offers, settings=make_plan_settings(model))
    replan_inputs = choose_replan_context(ReplanInputs(inputs=inputs, previous=tuple(previous)))
    plan = replan(replan_inputs)
    objective_of(replan_inputs.inputs, placements_of(plan))  # Raises unless they fit.
    assert not plan.spares
    return placements_of(plan), explain_shortage(plan.shortage, {}) if plan.shortage else ""


def test_nodes_with_fixed_layers_replace_pipeline_of_unpinned_node() -> None:
    offers = machine("anna", 8, (0, 3), speed=1), machine("ben", 8), machine("carl", 8, (3, 8))
    placements, _ = planned(*offers, previous=[(("ben", 0, 8),)])
    assert placements == ((("anna", 0, 3), ("carl", 3, 8)),)


def test_pipeline_is_kept_until_a_fixed_range_changes() -> None:
    others = machine("ben", 8, (3, 8)), machine("carl", 5, (3, 8), speed=10)
    before = (("anna", 0, 3), ("carl", 3, 8))
    assert planned(machine("anna", 8, (0, 3)), *others, previous=[before])[0] == (before,)
    placements, _ = planned(machine("anna", 8, (0, 4)), *others, previous=[before])
    assert placements == ((("anna", 0, 4), ("ben", 3, 8)),)


def test_the_devices_of_a_node_share_its_range() -> None:
    gpus = [machine("anna", 5, (2, 8), device=index) for index in range(2)]
    [placement], _ = planned(*gpus, machine("ben", 2, (0, 2)))
    assert placement == (("ben", 0, 2), ("anna", 2, 5), ("anna#1", 5, 8))


def test_fixed_layers_take_precedence_over_long_context() -> None:
    offers = machine("anna", 4, (0, 4), speed=1), machine("ben", 80, (4, 8))
    placements, _ = planned(*offers, model=replace(MODEL, context=1 << 20))
    assert placements == ((("anna", 0, 4), ("ben", 4, 8)),)


@pytest.mark.parametrize(
    ("anna", "why"),
    [
        (machine("anna", 8, (4, 9)), "anna has `--layers` 5–9, but the model's last layer is 8"),
        (machine("anna", 8, (0, 1)), "cannot be split there"),
        (
            machine("anna", 3, (0, 5)),
            "need 1.6 GiB more memory",
        ),
        (replace(machine("anna", 8, (0, 5)), max_layers=2), "`--max-layers` allows only 2"),
        (machine("anna", 8, (2, 4)), "leave out 1–2 and 5 of its 8 layers"),
        (machine("anna", 8, (0, 6)), "overlap"),
    ],
)
def test_shortage_explains_why_fixed_ranges_cannot_serve(anna: DeviceOffer, why: str) -> None:
    ben = replace(machine("ben", 8, (5, 8)), skips_layers=False)
    placements, said = planned(
        anna, ben, machine("carl", 8), model=replace(MODEL, splits=(2, 4, 5, 6))
    )
    assert not placements
    assert why in said


RANGES = st.lists(st.integers(0, 8), min_size=2, max_size=2, unique=True).map(sorted).map(tuple)


@pytest.mark.slow
@settings(max_examples=100)
@given(st.lists(st.tuples(st.integers(3, 8), RANGES), min_size=1, max_size=6))
def test_plan_uses_exact_ranges_and_exists_iff_fitting_ranges_cover_model(
    machines: list[tuple[int, tuple[int, int]]],
) -> None:
    offers = {f"n{index}": machine(f"n{index}", *each) for index, each in enumerate(machines)}
    placements, _ = planned(*offers.values())
    assert all(
        offers[node].fixed_layers == (a, b) for placement in placements for node, a, b in placement
    )
    held = {layer for size, (a, b) in machines if b - a <= size for layer in range(a, b)}
    assert bool(placements) == (len(held) == MODEL.layers)
