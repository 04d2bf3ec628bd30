"""Converts a GGUF file to a directory in Hugging Face's layout: the process
`python -m pxd.models.convert.gguf_file FILE DIRECTORY`. FILE may be Ollama's manifest of one.

Quantised weights become MLX's affine ones, which all executors read, with scales in float16; MXFP4
stays as it is. Plain weights become bfloat16, which models then compute in: some overflow in
float16.

Only architectures are converted of which every setting and every tensor is understood; anything
else in a file is an error.
"""

import json
import math
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from gguf import GGMLQuantizationType, GGUFReader, dequantize

from pxd.models.convert.copy_process import make_copy
from pxd.models.convert.gguf_architectures import ARCHITECTURES, translate
from pxd.models.convert.gguf_contents import GgufMetadata, GgufTensor, Tensors
from pxd.models.convert.gguf_tokenizer import chat_templates, eos_tokens, write_tokenizer
from pxd.models.convert.modelfile import generation_config
from pxd.models.errors import ModelError
from pxd.models.local_models import gguf_of, layers_of, parts_of
from pxd.models.model_store import check_disk_space, make_empty
from pxd.models.template_files import write_templates
from pxd.weights.dtypes import to_bfloat16
from pxd.weights.gguf_blocks import GROUP_SIZE, bits_of, read_blocks, read_mxfp4

CHUNK = 1 << 22
"""How many weights to convert at a time."""
MEMORY = 6 << 30
"""The address space that converting may take beside the file."""
_BYTES = {"U8": 1, "F16": 2, "BF16": 2, "U32": 4, "F32": 4}


class _Reader(GGUFReader):  # type: ignore[misc]
    """Refuses to read beyond the end of the file, where numpy would return less than asked for."""

    def _get(self, offset: int, dtype: Any, count: int = 1, override_order: Any = None) -> Any:
        found = super()._get(offset, dtype, count, override_order)
        if len(found) != count:
            raise ModelError("it is shorter than it says")
        return found


def convert(file: Path, target: Path) -> Iterator[float]:
    """Write the model in `file` to the new directory `target`. Yields the fraction done.
    Raises `ModelError`, and whatever a damaged file leads to."""
    reader, *others = map(_Reader, parts_of(gguf_of(file)))
    values = {name: field.contents() for name, field in reader.fields.items()}
    name = values.get("general.architecture")
    if name not in ARCHITECTURES:
        known = ", ".join(ARCHITECTURES)
        raise ModelError(f"its architecture is {name!r}; pxd converts {known}")
    if values.get("split.count", 1) != 1 + len(others):
        raise ModelError("it is one of several parts, and not the first")
    tensors = Tensors(tensor for part in (reader, *others) for tensor in part.tensors)
    config = translate(name, GgufMetadata(values), tensors)
    if quantization := _quantization(tensors.named):
        config["quantization"] = quantization
    generation, templates = generation_config(file, values, chat_templates(values))
    generation["eos_token_id"] = eos_tokens(values, f"{templates} {generation}")
    if suppressed := values.get("tokenizer.ggml.suppress_tokens"):
        generation["suppress_tokens"] = suppressed
    make_empty(target)
    write_tokenizer(name, values, target)
    write_templates(target, templates)
    (target / "config.json").write_text(json.dumps(config, indent=2))
    (target / "generation_config.json").write_text(json.dumps(generation, indent=2))
    yield from _write_weights(tensors.named, target)


def _packing(tensor: GgufTensor) -> tuple[str, int] | None:
    """MLX's mode and bits for a tensor; None for plain weights."""
    kind = tensor.stored.tensor_type
    if kind == GGMLQuantizationType.MXFP4:
        return "mxfp4", 4
    return ("affine", bits) if (bits := bits_of(kind)) else None


def _quantization(tensors: dict[str, GgufTensor]) -> dict[str, Any]:
    """mlx-lm's setting: the most common packing, and the modules that have another."""
    packings = {name: found for name, each in tensors.items() if (found := _packing(each))}
    if not packings:
        return {}
    usual = Counter(packings.values()).most_common(1)[0][0]

    def spelled(mode: str, bits: int) -> dict[str, Any]:
        return {"group_size": GROUP_SIZE, "bits": bits, "mode": mode}

    return spelled(*usual) | {
        name.removesuffix(".weight"): spelled(*packing)
        for name, packing in packings.items()
        if packing != usual
    }


def _parts(name: str, tensor: GgufTensor) -> list[tuple[str, str, tuple[int, ...]]]:
    """What is stored for a tensor: name, type and shape."""
    if (packing := _packing(tensor)) is None:
        return [(name, "F32" if tensor.float32 else "BF16", tensor.shape)]
    (mode, bits), (*rows, size) = packing, tensor.shape
    if not rows or size % GROUP_SIZE or not name.endswith(".weight"):
        raise ModelError(f"{tensor.stored.name} is quantised, which only matrices may be")
    module, groups = name.removesuffix(".weight"), (*rows, size // GROUP_SIZE)
    codes = name, "U32", (*rows, size * bits // 32)
    if mode == "mxfp4":
        return [codes, (f"{module}.scales", "U8", groups)]
    return [codes, (f"{module}.scales", "F16", groups), (f"{module}.biases", "F16", groups)]


def _write_weights(tensors: dict[str, GgufTensor], target: Path) -> Iterator[float]:
    header: dict[str, Any] = {"__metadata__": {"format": "mlx"}}
    end, starts = 0, {}
    for name, dtype, shape in (part for each in tensors.items() for part in _parts(*each)):
        size = math.prod(shape) * _BYTES[dtype]
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": (end, end + size)}
        starts[name], end = end, end + size
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    check_disk_space(target, end)
    done, total = 0, sum(math.prod(tensor.shape) for tensor in tensors.values())
    with (target / "model.safetensors").open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for name, tensor in tensors.items():
            offsets = [8 + len(text) + starts[part] for part, _, _ in _parts(name, tensor)]
            for count in _write(tensor, file, offsets):
                done += count
                yield done / total


def _write(tensor: GgufTensor, file: BinaryIO, offsets: list[int]) -> Iterator[int]:
    """Write a tensor in chunks of whole rows, each part at its own offset."""
    data, size = tensor.stored.data, int(tensor.stored.shape[0])
    rows = data.reshape(-1, data.shape[-1])
    order = np.arange(len(rows)) if tensor.rows is None else tensor.rows
    tensor.check(len(order) * size == math.prod(tensor.shape))
    step = max(1, CHUNK // size)
    for start in range(0, len(order), step):
        chunk = np.ascontiguousarray(rows[order[start : start + step]])
        for index, part in enumerate(_converted(tensor, chunk)):
            if tensor.columns is not None:
                # Codes, scales and biases move alike, as long as no group is cut.
                tensor.check(part.shape[1] % len(tensor.columns) == 0)
                part = part.reshape(len(chunk), len(tensor.columns), -1)[:, tensor.columns]
            file.seek(offsets[index])
            offsets[index] += file.write(part.tobytes())
        yield len(chunk) * size


def _converted(tensor: GgufTensor, chunk: np.ndarray) -> list[np.ndarray]:
    """Turn stored rows ``(rows, …)`` into the same rows of each of the tensor's `_parts`."""
    kind = tensor.stored.tensor_type
    with np.errstate(all="ignore"):
        values = dequantize(chunk, kind).reshape(len(chunk), -1)
        values = tensor.restore(values) if tensor.restore else values
    if not np.isfinite(values).all():
        raise ModelError(f"{tensor.stored.name} has weights that are not finite")
    if kind == GGMLQuantizationType.MXFP4:
        return [*read_mxfp4(chunk)]
    if not bits_of(kind):
        return [values if tensor.float32 else to_bfloat16(values)]
    weight = read_blocks(chunk, values, kind)
    return [weight.codes, *(a.astype(np.float16) for a in (weight.scales, weight.biases))]


if __name__ == "__main__":
    source, directory = map(Path, sys.argv[1:])
    parts = parts_of(gguf_of(source))
    size = sum(part.stat().st_size for part in parts)
    files = [path for path in (source, *parts, *layers_of(source).values()) if path.is_file()]
    sys.exit(make_copy(convert(source, directory), files, directory, size, MEMORY))
