"""Each quantised format, decoded by NumPy and by MLX, and counted by the planner."""

import math
from typing import Any

import mlx.core as mx
import numpy as np
import pytest

torch = pytest.importorskip("torch")

from pxd.models.formats.errors import ModelError  # noqa: E402
from pxd.models.formats.quant_config import parse_quant_config  # noqa: E402
from pxd.models.formats.quantized_weight import MLX_BITS, unpack_bits  # noqa: E402
from pxd.models.formats.reader import find_quantized  # noqa: E402
from pxd.models.formats.stored_weight import StoredWeight  # noqa: E402
from pxd.planning.cost.fields import ConfigFields  # noqa: E402
from pxd.planning.cost.formats import QuantizationScheme  # noqa: E402
from pxd.planning.cost.tensors import StoredTensor, count_parameters  # noqa: E402
from tests.backends.stored_formats import FORMATS, Format, packed  # noqa: E402

SHAPE = 256, 512
DTYPES = {
    torch.float32: "F32", torch.float16: "F16", torch.float8_e4m3fn: "F8_E4M3", torch.int64: "I64",
    torch.int32: "I32", torch.uint32: "U32", torch.int8: "I8", torch.uint8: "U8",
}  # fmt: skip

each_format = pytest.mark.parametrize(
    "form", [pytest.param(form, id=name) for name, forms in FORMATS.items() for form in forms]
)


def quantize(form: Format) -> tuple[dict[str, Any], np.ndarray]:
    parts, meant = form.change(torch.randn(SHAPE, generator=torch.Generator().manual_seed(0)))
    return {f"m.{part}": tensor.contiguous() for part, tensor in parts.items()}, meant.numpy()


def array(tensor: Any) -> Any:
    return (tensor.view(torch.uint8) if tensor.dtype == torch.float8_e4m3fn else tensor).numpy()


def find(tensors: dict[str, Any], form: Format) -> dict[str, StoredWeight]:
    config = parse_quant_config(form.said)
    headers = {name: (DTYPES[t.dtype], tuple(t.shape)) for name, t in tensors.items()}
    return find_quantized(headers, lambda name: array(tensors[name]), config)[0]


@pytest.mark.parametrize("bits", MLX_BITS)
def test_unpack_bits_recovers_packed_codes_at_each_bit_width(bits: int) -> None:
    codes = torch.randint(1 << bits, (3, 64), dtype=torch.uint8)
    stream = packed(codes, bits).numpy().view(np.uint8)
    assert np.array_equal(unpack_bits(stream, bits), codes.numpy())


@pytest.mark.slow
@each_format
def test_numpy_and_mlx_dequantize_each_format_to_the_expected_weight(form: Format) -> None:
    tensors, meant = quantize(form)
    stored = find(tensors, form)["m.weight"]
    parts = [array(tensors[part]) for part in stored.parts]
    values = stored.decode(*parts).dequantize()
    assert (values.dtype, values.shape, stored.shape) == (np.float32, SHAPE, SHAPE)
    np.testing.assert_allclose(values, meant, atol=1e-5)
    np.testing.assert_allclose(stored.decode(*map(mx.array, parts)).dequantize(), values, atol=1e-6)


@each_format
def test_find_quantized_rejects_component_tensors_of_the_wrong_shape(form: Format) -> None:
    tensors, _ = quantize(form)
    parts = find(tensors, form)["m.weight"].parts
    # A single scale fits a weight of any shape.
    for part in parts[1:] if tensors[parts[1]].numel() == 1 else parts:
        for shape in ((7,), (3, 5), (0, 0), (2, 3, 5, 7, 2)):
            wrong = torch.zeros(shape, dtype=tensors[part].dtype)
            with pytest.raises(ModelError, match=r"is not quantized as config\.json says"):
                find(tensors | {part: wrong}, form)


def test_find_quantized_rejects_unscaled_fp8_tensor_except_input_zero_point() -> None:
    form = FORMATS["FP8, with a scale for all, for each row or for blocks"][0]
    tensors, other = quantize(form)[0], torch.zeros(1, 1, dtype=torch.float8_e4m3fn)
    assert [*find(tensors | {"m.input_zero_point": other}, form)] == ["m.weight"]
    with pytest.raises(ModelError, match="gate_up_proj is not quantized"):
        find(tensors | {"experts.gate_up_proj": other}, form)


@pytest.mark.parametrize("group", [-1, 16])
def test_find_quantized_rejects_an_out_of_range_g_idx(group: int) -> None:
    [form] = FORMATS["GPTQ with `desc_act`"]
    tensors, _ = quantize(form)
    tensors["m.g_idx"][5] = group
    with pytest.raises(ModelError, match="g_idx is not quantized"):
        find(tensors, form)


def test_layers_whose_data_is_not_downloaded_are_still_found() -> None:
    form = FORMATS["compressed-tensors: integers"][1]
    holes = {name: torch.zeros_like(tensor) for name, tensor in quantize(form)[0].items()}
    assert math.prod(find(holes, form)["m.weight"].shape) == math.prod(SHAPE)


@each_format
def test_the_planner_counts_the_bytes_that_the_reader_reads(form: Format) -> None:
    tensors, _ = quantize(form)
    stored = find(tensors, form)["m.weight"]
    formats = QuantizationScheme(ConfigFields({"quantization_config": form.said}))
    headers = {n: StoredTensor(DTYPES[t.dtype], t.shape, t.nbytes) for n, t in tensors.items()}
    assert sum(count_parameters(*each, formats) for each in headers.items()) == math.prod(SHAPE)
    planned = formats.default
    size = sum(tensors[part].nbytes for part in stored.parts)
    assert planned.bits == stored.bits
    # It leaves out what is small: scales for whole rows, and compressed-tensors' zero points.
    assert planned.num_bytes(math.prod(SHAPE)) == pytest.approx(size, rel=0.03)
