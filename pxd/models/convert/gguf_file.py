"""Converts a GGUF file, or Ollama's manifest of one, to a directory in Hugging Face's layout.

Quantised weights become MLX's affine ones, which all executors read, with scales in float16; MXFP4
stays as it is. Plain weights become bfloat16, which models then compute in: some overflow in
float16.

Only architectures are converted of which every setting and every tensor is understood; anything
else in a file is an error.
"""

import json
import math
import struct
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from gguf import GGMLQuantizationType, GGUFReader, GGUFValueType

from pxd.models.convert.copy_tasks import (
    Admit,
    Task,
    create_tensors,
    row_slices,
    run_tasks,
    write_rows,
)
from pxd.models.convert.gguf_architectures import ARCHITECTURES, translate
from pxd.models.convert.gguf_contents import GgufMetadata, GgufTensor, Tensors
from pxd.models.convert.gguf_encoders import (
    ENCODERS,
    is_embedding_decoder,
    translate_encoder,
    write_modules,
)
from pxd.models.convert.gguf_tokenizer import (
    chat_templates,
    eos_tokens,
    infill_settings,
    write_encoder_tokenizer,
    write_tokenizer,
)
from pxd.models.errors import ModelError
from pxd.models.gguf.modelfile import generation_config
from pxd.models.local_models import gguf_of, parts_of
from pxd.models.model_store import make_empty
from pxd.models.template_files import write_templates
from pxd.weights.dtypes import to_bfloat16
from pxd.weights.gguf_blocks import GROUP_SIZE, bits_of, read_blocks, read_mxfp4, read_values
from pxd.weights.mapped_file import read_mapped

_MAX_EXPONENT = 252
"""With a greater one, the largest code of MXFP4 overflows."""
_LIST, _LENGTH = struct.Struct("<IQ"), struct.Struct("<Q")


class _Reader(GGUFReader):  # type: ignore[misc]
    """Reads lists itself: `gguf` makes arrays of each item, which for a large vocabulary takes
    most of a minute and a gigabyte."""

    def settings(self) -> dict[str, Any]:
        if self.byte_order != "I":
            raise ModelError("it is big-endian")
        return {
            name: self._list(field.parts[-1])[0]
            if field.types == [GGUFValueType.ARRAY]
            else field.contents()
            for name, field in self.fields.items()
        }

    def _get(self, offset: int, dtype: Any, count: int = 1, override_order: Any = None) -> Any:
        """Refuses to read beyond the end of the file, where NumPy would return less."""
        found = super()._get(offset, dtype, count, override_order)
        if len(found) != count:
            raise ModelError("it is shorter than it says")
        return found

    def _get_field_parts(self, orig_offs: int, raw_type: int) -> Any:
        if raw_type != GGUFValueType.ARRAY:
            return super()._get_field_parts(orig_offs, raw_type)
        size = self._list(self.data[orig_offs:])[1]
        return size, [self._get(orig_offs, np.uint8, size)], [0], [GGUFValueType.ARRAY]

    def _list(self, stored: np.ndarray) -> tuple[list[Any], int]:
        """The list with which uint8 `stored` begins, and its size in bytes."""
        data, end = stored.data, _LIST.size
        kind, count = _LIST.unpack_from(data)
        if count > len(data):
            raise ModelError("it is shorter than it says")
        if kind != GGUFValueType.STRING:
            numbers = np.frombuffer(data, self.gguf_scalar_to_np[kind], count, end)
            return numbers.tolist(), end + numbers.nbytes
        texts = []
        for _ in range(count):
            start = end + _LENGTH.size
            end = start + _LENGTH.unpack_from(data, end)[0]
            if end > len(data):
                raise ModelError("it is shorter than it says")
            texts.append(str(data[start:end], "utf-8"))
        return texts, end


def convert(file: Path, target: Path, admit: Admit = lambda *_: 1) -> Iterator[float]:
    """Write the model in `file` to the new directory `target`. Yields the fraction done.
    Raises `ModelError`, and whatever a damaged file leads to."""
    reader, *others = map(_Reader, parts_of(gguf_of(file)))
    values = reader.settings()
    name = values.get("general.architecture")
    if name not in ARCHITECTURES and name not in ENCODERS:
        known = ", ".join((*ARCHITECTURES, *ENCODERS))
        raise ModelError(f"its architecture is {name!r}; pxd converts {known}")
    if values.get("split.count", 1) != 1 + len(others):
        raise ModelError("it is one of several parts, and not the first")
    tensors = Tensors(tensor for part in (reader, *others) for tensor in part.tensors)
    if name in ENCODERS:
        config = translate_encoder(name, GgufMetadata(values), tensors)
        make_empty(target)
        write_encoder_tokenizer(values, target)
        write_modules(GgufMetadata(values), config, target)
    else:
        config = _write_for_generation(file, values, tensors, target)
    (target / "config.json").write_text(json.dumps(config, indent=2))
    yield from _write_weights(tensors.named, target / "model.safetensors", admit)


def _write_for_generation(
    file: Path, values: dict[str, Any], tensors: Tensors, target: Path
) -> dict[str, Any]:
    """Write the tokenizer, templates and settings of a language model; return its config.json."""
    name = values["general.architecture"]
    settings = GgufMetadata(values)
    pools = is_embedding_decoder(settings)
    config = translate(name, settings, tensors)
    if quantization := _quantization(tensors.named):
        config["quantization"] = quantization
    generation, templates = generation_config(file, values), chat_templates(values)
    generation["eos_token_id"] = eos_tokens(values, f"{templates} {generation}")
    generation = infill_settings(values) | generation
    if suppressed := values.get("tokenizer.ggml.suppress_tokens"):
        generation["suppress_tokens"] = suppressed
    make_empty(target)
    write_tokenizer(name, values, target, embeds=pools)
    if pools:
        write_modules(settings, config, target)
    write_templates(target, templates)
    (target / "generation_config.json").write_text(json.dumps(generation, indent=2))
    return config


def _packing(tensor: GgufTensor) -> tuple[str, int] | None:
    """MLX's mode and bits for a tensor; None for plain weights."""
    kind = tensor.stored.tensor_type
    if tensor.float32:
        return None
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


def _write_weights(tensors: dict[str, GgufTensor], path: Path, admit: Admit) -> Iterator[float]:
    parts = {name: _parts(name, tensor) for name, tensor in tensors.items()}
    starts = create_tensors(path, {name: (a, b) for own in parts.values() for name, a, b in own})
    tasks = (
        task
        for name, tensor in tensors.items()
        for task in _tasks(tensor, path, [starts[part] for part, _, _ in parts[name]])
    )
    yield from run_tasks(tasks, starts[""], admit(starts[""], 0))


def _tasks(tensor: GgufTensor, path: Path, starts: list[int]) -> Iterator[Task]:
    """Write a tensor in slices, whose `_parts` begin at `starts`."""
    data, size = np.asarray(tensor.stored.data), int(tensor.stored.shape[0])
    stored = data.reshape(-1, data.shape[-1])
    count = len(stored if tensor.rows is None else tensor.rows)
    tensor.check(count * size == math.prod(tensor.shape))

    def write(rows: slice) -> int:
        chunk = read_mapped(stored, rows if tensor.rows is None else tensor.rows[rows])
        with np.errstate(all="ignore"):
            parts = _converted(tensor, chunk)
        written = 0
        for start, part in zip(starts, parts, strict=True):
            if tensor.columns is not None:
                # Codes, scales and biases move alike, as long as no group is cut.
                tensor.check(part.shape[1] % len(tensor.columns) == 0)
                part = part.reshape(len(chunk), len(tensor.columns), -1)[:, tensor.columns]
            written += write_rows(path, start, rows.start, part)
        return written

    return (partial(write, rows) for rows in row_slices(count, size))


def _converted(tensor: GgufTensor, chunk: np.ndarray) -> list[np.ndarray]:
    """Turn stored rows ``(rows, …)`` into the same rows of each of the tensor's `_parts`."""
    kind = tensor.stored.tensor_type
    mode, _ = _packing(tensor) or ("", 0)
    if mode == "mxfp4":
        parts = [*read_mxfp4(chunk)]
        finite = parts[1].max() <= _MAX_EXPONENT
    elif mode:
        weight = read_blocks(chunk, kind)
        parts = [weight.codes, *(a.astype(np.float16) for a in (weight.scales, weight.biases))]
        finite = np.isfinite(parts[1:]).all()
    else:
        values = read_values(chunk, kind)
        values = tensor.restore(values) if tensor.restore else values
        parts = [values if tensor.float32 else to_bfloat16(values)]
        finite = np.isfinite(values).all()
    if not finite:
        raise ModelError(f"{tensor.stored.name} has weights that are not finite")
    return parts
