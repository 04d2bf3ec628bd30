"""What other models take of a node, and what is left over of it."""

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from pxd.planning.capacity import Budget, StageSizes, compute_budget, max_replicas
from pxd.planning.model import DeviceOffer, PlanSettings

from .clusters import GIB, SETTINGS, model_of

MODEL = model_of(4)


@given(st.integers(0, 512 * GIB), st.integers(0, 512 * GIB))
def test_compute_budget_subtracts_taken_reserved_overhead_and_working_bytes(
    memory: int, taken: int
) -> None:
    offer = DeviceOffer("n", memory, taken=taken, reserved=100, overhead=20)
    budget = compute_budget(offer, MODEL, PlanSettings(working_bytes=3))
    assert (
        budget.weight_bytes == budget.kv_bytes == budget.total_bytes == max(0, memory - taken - 123)
    )


def test_max_replicas_counts_whole_model_copies_that_fit() -> None:
    whole = DeviceOffer("n", 19 * GIB)
    assert compute_budget(whole, MODEL, SETTINGS).weight_bytes > 4 * 2.99 * GIB + 2 * GIB
    assert max_replicas((), MODEL, SETTINGS) == 0
    assert max_replicas((whole,), MODEL, SETTINGS) == 1
    assert max_replicas((whole, replace(whole, max_layers=3)), MODEL, SETTINGS) == 1
    assert max_replicas((replace(whole, memory=18 * GIB),), MODEL, SETTINGS) == 0
    assert max_replicas((whole,) * 3, MODEL, SETTINGS) == 3


def test_a_stage_must_have_room_for_the_states_and_checkpoints_of_two_requests() -> None:
    model = replace(
        MODEL, kv_bytes_per_token=(0, 0, 0, 2), state_bytes=(500, 500, 500, 0), hidden_size=1
    )
    sizes, budget = (
        StageSizes(model, 128),
        Budget(weight_bytes=1 << 50, kv_bytes=4512, max_layers=4),
    )
    assert [sizes.fits(budget, start, 4) for start in range(3)] == [False, True, True]
    assert not sizes.fits(budget, 0, 3)


def test_min_kv_bytes_of_gguf_model_ignores_hidden_size() -> None:
    model = replace(MODEL, kv_bytes_per_token=(0, 0, 3, 2), hidden_size=16_384, gguf=True)
    assert StageSizes(model, 640).min_kv_bytes(0, 4) == 640 * 5
