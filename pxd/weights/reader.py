"""Finds the quantised weights among a model's tensors, and chooses the reader of each."""

from collections.abc import Callable, Mapping

from pxd.weights import compressed_tensors, fp4_fp8, gptq_awq
from pxd.weights.errors import ModelError
from pxd.weights.quant_config import QuantConfig
from pxd.weights.quantized_weight import Array
from pxd.weights.stored_weight import Header, StoredWeight, UnclaimedTensors


def find_quantized(
    headers: Mapping[str, Header], load: Callable[[str], Array], config: QuantConfig
) -> tuple[dict[str, StoredWeight], list[str]]:
    """Return the quantised weights by the names that plain ones would have, and the names of all
    other tensors. Calls `load` only for metadata. Raises `ModelError` for tensors that do not match
    their format, so that decoding cannot fail."""
    tensors, found = UnclaimedTensors(headers, load), {}
    for name in filter(tensors.__contains__, headers):
        try:
            stored = _read(name, tensors, config)
        except (ValueError, IndexError, ArithmeticError) as error:  # wrong rank, or empty
            raise ModelError(f"{name} is not quantized as config.json says") from error
        if stored is not None:
            plain = name.removesuffix("_packed").removesuffix("_blocks")
            found[plain.replace(".qweight", ".weight")] = stored
    return found, list(tensors)


def _read(name: str, tensors: UnclaimedTensors, config: QuantConfig) -> StoredWeight | None:
    (module, _, part), (dtype, _) = name.rpartition("."), tensors[name]
    if config.method == "mxfp4":
        return fp4_fp8.read_gpt_oss(name, tensors) if part.endswith("_blocks") else None
    if part == "qweight":
        return gptq_awq.read(module, tensors, config)
    if part == "weight" and dtype in ("I8", "U8") and f"{module}.scale" in tensors:  # DeepSeek V4
        return fp4_fp8.read_microscaled("mxfp4", (name, f"{module}.scale"), tensors)
    if part in ("weight", "weight_packed") and dtype in ("I8", "I32"):
        return compressed_tensors.read_integers(name, tensors)
    if part in ("weight", "weight_packed") and dtype == "U8":
        return compressed_tensors.read_fp4(name, tensors)
    scaled = part == "weight" and any(name + end in tensors for end in fp4_fp8.SCALES)
    if scaled or (dtype.startswith("F8") and not part.endswith(("scale", "_inv", "_zero_point"))):
        return fp4_fp8.read_fp8(name, tensors, config.block)
    return None
