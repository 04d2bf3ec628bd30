"""Values that travel as columns of hidden states, and finding them in calls."""

import mlx.core as mx
import numpy as np
import pytest

from pxd.backends.mlx.split.cut_values import (
    CarriedValue,
    ValueUse,
    count_carried_columns,
    find_arrays,
    get_at_path,
    merge_arguments,
    pack,
    replace_at_path,
    unpack,
)
from pxd.executors.protocol import StepRejected
from pxd.wire import Row, Step, Tensor
from pxd.worker.step_checks import FRAME_BYTES, check_output_size

USES = (ValueUse(1, (1,)),)
VALUES = [
    CarriedValue(USES, (0, 1, 2, 3), (4, 5), None),
    CarriedValue(USES, (1, 2, 0), (3,), mx.float32),
    CarriedValue(USES, (0, 2, 1, 3), (2, 3), None),
    CarriedValue(USES, (1, 0), (), mx.int32),
]
SHAPES = [(2, 6, 4, 5), (3, 2, 6), (2, 2, 6, 3), (6, 2)]


def made(dtype: mx.Dtype) -> list[mx.array]:
    """Numbers with all their digits, over a wide range."""
    arrays = []
    for number, (one, shape) in enumerate(zip(VALUES, SHAPES, strict=True)):
        num_samples = mx.random.normal(shape, key=mx.random.key(number))
        num_samples = num_samples * mx.exp(
            4 * mx.random.normal(shape, key=mx.random.key(number + 9))
        )
        arrays.append(num_samples.astype(one.dtype or dtype))
    return arrays


@pytest.mark.parametrize("dtype", [mx.float32, mx.bfloat16])
def test_pack_unpack_round_trip_is_bit_exact(dtype: mx.Dtype) -> None:
    hidden = mx.random.normal((2, 6, 8), key=mx.random.key(3)).astype(dtype)
    values = made(dtype)
    packed = pack(hidden, VALUES, values)
    assert packed.dtype == dtype
    assert packed.shape == (2, 6, 8 + count_carried_columns(VALUES, dtype))
    rest, found = unpack(packed, VALUES, 8)
    for got, wanted in zip([rest, *found], [hidden, *values], strict=True):
        assert (got.dtype, got.shape) == (wanted.dtype, wanted.shape)
        assert mx.array_equal(got, wanted).item()


@pytest.mark.parametrize("dtype", [mx.float32, mx.bfloat16, mx.float16])
def test_token_ids_cross_exactly_and_never_leave_the_vocabulary(dtype: mx.Dtype) -> None:
    carried = [CarriedValue(USES, (0, 1), (), mx.int32, vocab_size=262_144)]
    token_ids = mx.arange(262_144)[None]
    packed = pack(mx.zeros((1, 262_144, 1), dtype), carried, [token_ids])
    assert mx.array_equal(unpack(packed, carried, 1)[1][0], token_ids).item()
    hostile = mx.array([-1.0, 60_000.0, mx.inf, mx.nan], dtype).reshape(1, 4, 1)
    _, [found] = unpack(mx.repeat(hostile, packed.shape[2], axis=2), carried, 1)
    assert 0 <= found.min().item() <= found.max().item() < 262_144


def test_unpack_works_on_a_slice_of_batch_rows_and_positions() -> None:
    """As rows of a batch are that go different ways."""
    values = made(mx.float32)
    packed = pack(mx.zeros((2, 6, 8)), VALUES, values)
    alone, found = unpack(packed[1:, 4:5], VALUES, 8)
    assert alone.shape == (1, 1, 8)
    assert mx.array_equal(found[0], values[0][1:, 4:5]).item()
    assert mx.array_equal(found[1], values[1][:, 1:, 4:5]).item()
    assert mx.array_equal(found[3], values[3][4:5, 1:]).item()


def test_pack_and_unpack_are_no_ops_without_carried_values() -> None:
    hidden = mx.zeros((1, 2, 8))
    assert pack(hidden, [], []) is hidden
    assert unpack(hidden, [], 8)[1] == []


class Bundle:
    """As mlx-lm's own code has them."""

    __module__ = "mlx_lm.models.somewhere"

    def __init__(self) -> None:
        self.raw, self.eps = mx.array([1.0]), 1e-5


def test_find_arrays_and_replace_at_path_handle_nested_arguments() -> None:
    a, b, c = (mx.array([float(n)]) for n in range(3))
    bundle = Bundle()
    arguments = merge_arguments([a, None, (b, 7)], {"blocks": bundle, "mask": "causal", "extra": c})
    found = find_arrays(arguments)
    assert list(found) == [(0,), (2, 0), ("blocks", "raw"), ("extra",)]
    assert all(get_at_path(path, arguments) is array for path, array in found.items())
    for key, *steps in found:
        new = mx.array([9.0])
        whole = replace_at_path(arguments[key], steps, new)
        assert get_at_path((key, *steps), {key: whole}) is new
    assert replace_at_path(arguments[2], [0], c)[1] == 7
    assert replace_at_path(bundle, ["raw"], c).eps == bundle.eps
    np.testing.assert_array_equal(np.array(bundle.raw), [1.0])


def test_check_output_size_rejects_output_larger_than_a_frame() -> None:
    step = Step(
        pipeline="p",
        session=1,
        step=0,
        rows=(Row(1, 0, 1024, 0), Row(2, 9, 1024, 1)),
        tensor=Tensor("i32", (2048,)),
    )
    check_output_size(step, FRAME_BYTES // 2048)
    with pytest.raises(StepRejected, match="256 MiB that fit into one frame") as caught:
        check_output_size(step, FRAME_BYTES // 2048 + 1)
    assert (caught.value.code, caught.value.request_ids) == ("out-of-memory", (1, 2))
