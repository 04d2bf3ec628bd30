"""Finds the quantized weights among a model's tensors, and chooses the reader of each.

A quantized weight is stored as one tensor of codes, plus scales and perhaps more. The name and
dtype of the codes show the format. Its reader claims all the weight's tensors, which removes them
from `UnclaimedTensors`.
"""

from collections.abc import Callable, Mapping

from pxd.models.formats import compressed_tensors, fp4_fp8, gptq_awq
from pxd.models.formats.errors import ModelError
from pxd.models.formats.quant_config import QuantConfig
from pxd.models.formats.quantized_weight import Array
from pxd.models.formats.stored_weight import StoredWeight, TensorHeader, UnclaimedTensors


def find_quantized(
    headers: Mapping[str, TensorHeader], load: Callable[[str], Array], config: QuantConfig
) -> tuple[dict[str, StoredWeight], list[str]]:
    """Find the quantized weights among a model's tensors. `load` is called only for metadata.

    Returns:
        The quantized weights, under the names that they would have unquantized, and the names of
        all other tensors.

    Raises:
        ModelError: A tensor does not match its format. After this check, decoding cannot fail.
    """
    tensors = UnclaimedTensors(headers, load)
    quantized = {}
    for name in headers:
        if name not in tensors:  # It was claimed as a part of an earlier weight.
            continue
        try:
            stored = _read_if_quantized(name, tensors, config)
        except (ValueError, IndexError, ArithmeticError) as error:  # wrong rank, or empty
            raise ModelError(f"{name} is not quantized as config.json says") from error
        if stored is not None:
            quantized[_get_unquantized_name(name)] = stored
    return quantized, list(tensors)


def _get_unquantized_name(name: str) -> str:
    """Turn X.weight_packed and X.qweight into X.weight, and gpt-oss's X_blocks into X."""
    return name.removesuffix("_packed").removesuffix("_blocks").replace(".qweight", ".weight")


def _read_if_quantized(
    name: str, tensors: UnclaimedTensors, config: QuantConfig
) -> StoredWeight | None:
    """Call the reader for the tensor `name`. Returns None unless it holds quantized codes."""
    module, _, parameter = name.rpartition(".")
    dtype, _ = tensors[name]
    if config.method == "mxfp4":
        return fp4_fp8.read_gpt_oss(name, tensors) if parameter.endswith("_blocks") else None
    if parameter == "qweight":
        return gptq_awq.read(module, tensors, config)
    # DeepSeek V4's format must precede the next two, which match the same names and dtypes.
    if parameter == "weight" and dtype in ("I8", "U8") and f"{module}.scale" in tensors:
        return fp4_fp8.read_microscaled("mxfp4", (name, f"{module}.scale"), tensors)
    if parameter in ("weight", "weight_packed") and dtype in ("I8", "I32"):
        return compressed_tensors.read_integers(name, tensors)
    if parameter in ("weight", "weight_packed") and dtype == "U8":
        return compressed_tensors.read_fp4(name, tensors)
    has_fp8_scales = parameter == "weight" and any(
        name + suffix in tensors for suffix in fp4_fp8.SCALE_SUFFIXES
    )
    is_metadata = parameter.endswith(("scale", "_inv", "_zero_point"))
    if has_fp8_scales or (dtype.startswith("F8") and not is_metadata):
        return fp4_fp8.read_fp8(name, tensors, config.block)
    return None
