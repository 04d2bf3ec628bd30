"""Lists the tensors of a stage that the files on disk hold, without reading them."""

import contextlib
import re
import threading
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open

from pxd.executors.protocol import ExecutorError, Progress
from pxd.executors.torch.repack import (
    DTYPES,
    LazyTensor,
    LazyTensors,
    with_quantized,
)
from pxd.models.chunks import journal_path
from pxd.models.describe import Checkpoint
from pxd.weights.quant_config import QuantConfig


class StageTensors:
    """A stage's tensors by name, and the dtype of its layers.

    Reports progress up to 0.99, because a trial run still follows.
    """

    def __init__(
        self,
        directory: Path,
        checkpoint: Checkpoint,
        start: int,
        end: int,
        quantization: QuantConfig | None,
        files: contextlib.ExitStack,
        progress: Progress,
    ) -> None:
        """Raises `ExecutorError` if quantised weights do not match the configuration."""
        self._progress, self._lock = progress, threading.Lock()
        self._done, self._total = 0, sum(checkpoint.layer_bytes[start:end]) or 1
        stored: dict[str, LazyTensor] = {}
        kinds: Counter[str] = Counter()
        for name in sorted({*checkpoint.shards.values()} - {*checkpoint.missing}):
            file = _File(directory / name)
            files.callback(file.loaded)
            for tensor in file.mapped.keys():  # noqa: SIM118 - not a mapping
                layer = checkpoint.layer_of(tensor)
                if layer is None or start <= layer < end:
                    stored[tensor] = lazy = _FileTensor(file, tensor, self._read)
                    kinds[lazy.get_dtype()] += layer is not None
        common = next((kind for kind, _ in kinds.most_common() if kind in DTYPES), None)
        mixed = kinds["F16"] and kinds["BF16"]  # as in copies of GGUF files
        if common is None or (quantization and (mixed or quantization.method != "mlx")):
            self.dtype: torch.dtype = getattr(torch, checkpoint.dtype)
        else:
            self.dtype = DTYPES[common]
        if quantization is not None:
            stored = with_quantized(stored, quantization, self.dtype)
        self.named = stored

    def _read(self, nbytes: int) -> None:
        # transformers reads from several threads.
        with self._lock:
            self._done += nbytes
            self._progress(min(0.99, self._done / self._total))


def language_model_names(tensors: LazyTensors, known: Collection[str]) -> dict[str, LazyTensor]:
    """Name the tensors of a multimodal checkpoint as its language model does, if the model with
    the `known` names is only that. transformers calls Nemotron's `backbone` its `model`."""
    if not any(name.startswith("backbone.") for name in known):
        tensors = {re.sub(r"^backbone\.", "model.", name): one for name, one in tensors.items()}
    if any("language_model." in name for name in known):
        return dict(tensors)
    return {name.replace("language_model.", "", 1): tensor for name, tensor in tensors.items()}


class _File:
    """A file of weights, mapped into memory."""

    def __init__(self, path: Path) -> None:
        self._path, self._before = path, path.stat()
        self._needed = False
        self.mapped: Any = safe_open(path, framework="pt")

    def rows(self, name: str, rows: torch.Tensor) -> torch.Tensor:
        """Read the int64 `rows` of a tensor, any time. Raises `ExecutorError` if somebody has
        written into the file. One that was deleted or replaced stays in memory as it was."""
        self._needed = True
        self._is_in_place()
        found: torch.Tensor = self.mapped.get_slice(name)[...][rows]
        return found

    def loaded(self) -> None:
        """Free the memory that reading everything has filled, and keep what `rows` needs."""
        if not self._needed:
            self.mapped = None
        elif self._is_in_place():
            self.mapped = safe_open(self._path, framework="pt")

    def _is_in_place(self) -> bool:
        """Whether the path still leads to this file. Raises `ExecutorError` if it has changed."""
        with contextlib.suppress(FileNotFoundError):
            now = self._path.stat()
            if now.st_ino == self._before.st_ino:
                # Into its own copies, pxd writes other layers and repaired chunks.
                is_copy = journal_path(self._path).exists()
                if now.st_mtime_ns != self._before.st_mtime_ns and not is_copy:
                    raise ExecutorError(f"{self._path} has changed since the model was loaded")
                return True
        return False


class _FileTensor:
    """A tensor in a file, read when it is indexed."""

    def __init__(self, file: _File, name: str, read: Callable[[int], None]) -> None:
        self._file, self._name, self._read = file, name, read
        there = file.mapped.get_slice(name)
        self._shape, self._dtype = there.get_shape(), there.get_dtype()

    def __getitem__(self, index: Any) -> torch.Tensor:
        if isinstance(index, torch.Tensor):
            return self._file.rows(self._name, index)
        # Copy it: memory mapped from the file would change if somebody replaces the weights.
        tensor: torch.Tensor = self._file.mapped.get_slice(self._name)[index].clone()
        self._read(tensor.nbytes)
        return tensor

    def get_shape(self) -> list[int]:
        return self._shape

    def get_dtype(self) -> str:
        return self._dtype
