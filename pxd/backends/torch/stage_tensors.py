"""Lists the tensors of a stage that the files on disk hold, without reading them.

Each tensor is lazy, like safetensors' slices: `tensor[...]` reads it. transformers' loader thus
reads only what the stage's model has a parameter for.
"""

import contextlib
import os
import re
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any

import torch

from pxd.backends.torch.repack import (
    DTYPES,
    LazyTensor,
    LazyTensors,
    wrap_quantized_weights,
)
from pxd.executors.protocol import ExecutorError, Progress
from pxd.models.containment import is_model_directory
from pxd.models.describe import ModelFiles
from pxd.models.formats.quant_config import QuantConfig
from pxd.models.formats.safetensors import data_offset, read_header
from pxd.models.gguf.directory import MTP_HEAD
from pxd.models.vision import is_vision_tensor

MAX_READ_BYTES = 1 << 30
"""Systems read less than 2 GiB in one call."""

_LANGUAGE_MODEL = r"(model\.)?(language_model|text_model)\.(model\.)?"
_TEXT_MODEL_PREFIX = re.compile(_LANGUAGE_MODEL)
_WHOLE_MODEL_PREFIX = re.compile(rf"{_LANGUAGE_MODEL}|model\.")
"""What precedes the language model's own names. In Qwen2-VL's files, that is only `model.`."""

_STORED_DTYPES = DTYPES | {
    "F64": torch.float64, "BOOL": torch.bool, "F8_E8M0": torch.float8_e8m0fnu,
    "F8_E4M3": torch.float8_e4m3fn, "F8_E5M2": torch.float8_e5m2,
    "I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8,
    "U64": torch.uint64, "U32": torch.uint32, "U16": torch.uint16, "U8": torch.uint8,
}  # fmt: skip


class StageTensors:
    """A stage's tensors by name, and the dtype of its layers.

    Reports progress up to 0.99, because validation still follows.
    """

    def __init__(
        self,
        directory: Path,
        model_files: ModelFiles,
        start: int,
        end: int,
        quantization: QuantConfig | None,
        progress: Progress,
        *,
        vision: bool = False,
    ) -> None:
        """List the tensors of layers [start, end), and with `vision` those of the vision encoder.

        Raises `ExecutorError` if quantized weights do not match the configuration.
        """
        self._progress = progress
        self._bytes_read = 0
        self._total_bytes = sum(model_files.layer_bytes[start:end]) or 1
        stored: dict[str, LazyTensor] = {}
        dtype_counts: Counter[str] = Counter()
        # Skip the separate file of the multi-token predictor.
        for file_name in sorted({*model_files.shards.values()} - {MTP_HEAD}):
            file = _SafetensorsFile(directory / file_name)
            for tensor_name in sorted(file.header):
                if is_vision_tensor(tensor_name) and not vision:
                    continue
                layer = model_files.layer_of(tensor_name)
                if layer is None or start <= layer < end:
                    stored[tensor_name] = lazy = _FileTensor(file, tensor_name, self._report_read)
                    # Adding 0 lists the dtype of a tensor outside the layers, as a last resort.
                    dtype_counts[lazy.get_dtype()] += 0 if layer is None else 1
        float_dtypes = [DTYPES[name] for name, _ in dtype_counts.most_common() if name in DTYPES]
        # Compute in the layers' most common float type, unless their weights are converted.
        if not float_dtypes or model_files.upcast or quantization is not None:
            self.dtype: torch.dtype = getattr(torch, model_files.dtype)
        else:
            self.dtype = float_dtypes[0]
        if quantization is not None:
            stored = wrap_quantized_weights(stored, quantization, self.dtype)
        self.by_name = stored

    def _report_read(self, nbytes: int) -> None:
        self._bytes_read += nbytes
        self._progress(min(0.99, self._bytes_read / self._total_bytes))


def rename_for_model(tensors: LazyTensors, model_names: Collection[str]) -> dict[str, LazyTensor]:
    """Rename a checkpoint's tensors to match a transformers model that has `model_names`.

    For example, "language_model.model.norm.weight" becomes "model.norm.weight" for a text-only
    model, and "model.language_model.norm.weight" for a multimodal one. Nemotron's `backbone` is
    called `model` in transformers.
    """
    if not any(name.startswith("backbone.") for name in model_names):
        tensors = {
            re.sub(r"^backbone\.", "model.", name): tensor for name, tensor in tensors.items()
        }
    is_multimodal = any("language_model." in name for name in model_names)
    target_prefix = "model.language_model." if is_multimodal else "model."

    def rename(name: str) -> str:
        pattern = _WHOLE_MODEL_PREFIX if is_multimodal else _TEXT_MODEL_PREFIX
        prefix = pattern.match(name)
        if prefix is None:
            return name
        rest = name[prefix.end() :]
        return rest if rest.startswith("lm_head.") else target_prefix + rest

    return {rename(name): tensor for name, tensor in tensors.items()}


class _SafetensorsFile:
    """A file of weights. It is not mapped: that would hold each tensor in memory twice, and loaded
    weights would change if somebody wrote into it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.header = read_header(path)
        self._descriptor = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self._descriptor)
        self._stat_at_open = os.fstat(self._descriptor)
        self._data_offset = data_offset(self.header, self._stat_at_open.st_size)

    def read(self, offsets: Sequence[int], nbytes: int) -> torch.Tensor:
        """Read uint8 ``(offsets, nbytes)``; offsets count from the header's end. Raises
        `ExecutorError`. A file that was deleted or replaced stays as it was."""
        data = torch.empty(len(offsets), nbytes, dtype=torch.uint8)
        for offset, row in zip(offsets, data.numpy(), strict=True):
            for num_read in range(0, nbytes, MAX_READ_BYTES):
                part = row[num_read : num_read + MAX_READ_BYTES].data
                position = self._data_offset + offset + num_read
                if os.preadv(self._descriptor, [part], position) < len(part):
                    raise self._changed_error()
        return data

    def check_unchanged(self) -> None:
        """Raise `ExecutorError` if somebody has written into the file."""
        with contextlib.suppress(FileNotFoundError):
            now = self._path.stat()
            before = self._stat_at_open
            changed = now.st_ino == before.st_ino and now.st_mtime_ns != before.st_mtime_ns
            # pxd itself writes other layers into a model directory, which the daemon watches.
            if changed and not is_model_directory(self._path.parent):
                raise self._changed_error()

    def _changed_error(self) -> ExecutorError:
        return ExecutorError(f"{self._path} has changed since the model was loaded")


class _FileTensor:
    """A tensor in a file, read when it is indexed."""

    def __init__(
        self, file: _SafetensorsFile, name: str, report_read: Callable[[int], None]
    ) -> None:
        self._file = file
        self._name = name
        self._report_read = report_read
        self._info = file.header[name]

    def __getitem__(self, index: Any) -> torch.Tensor:
        if isinstance(index, torch.Tensor):  # rows of an embedding, while the stage serves
            self._file.check_unchanged()
            return self._read_rows(index)
        start, _ = self._info.data_offsets
        data = self._file.read([start], self._info.nbytes)
        tensor = self._view_as_dtype(data, self._info.shape)[index]
        self._report_read(tensor.nbytes)
        return tensor

    def _read_rows(self, rows: torch.Tensor) -> torch.Tensor:
        """For int64 `rows` ``(...)``, return ``(..., *shape[1:])``."""
        num_rows, *shape = self._info.shape
        start, _ = self._info.data_offsets
        row_bytes = self._info.nbytes // num_rows
        # Indexing a range checks the bounds.
        offsets = [start + row_bytes * range(num_rows)[row] for row in rows.flatten().tolist()]
        return self._view_as_dtype(self._file.read(offsets, row_bytes), (*rows.shape, *shape))

    def _view_as_dtype(self, data: torch.Tensor, shape: Sequence[int]) -> torch.Tensor:
        if (dtype := _STORED_DTYPES.get(self._info.dtype)) is None:
            raise ExecutorError(f"{self._name} has the unsupported type {self._info.dtype}")
        return data.view(dtype).view(shape) if data.numel() else torch.empty(shape, dtype=dtype)

    def get_shape(self) -> list[int]:
        return [*self._info.shape]

    def get_dtype(self) -> str:
        return self._info.dtype
