"""With this directory in PYTHONPATH, executors run a model whose third layer differs from the
file's: the weights of its first norm are a quarter larger."""

import os
import sys

if "pxd.worker.zygote" in sys.orig_argv:
    os._exit(0)  # Its forks would skip this file. Without it, workers start as new processes.
if "pxd.worker" in sys.orig_argv:
    import shutil
    import tempfile
    from pathlib import Path
    from typing import Any

    import msgspec
    import numpy as np

    from pxd.machine.process.scratch import ensure_directory
    from pxd.models.formats import gguf, safetensors
    from pxd.models.formats.dtypes import NUMPY_DTYPES, to_bfloat16, to_float32
    from pxd.worker.backend import Backend

    def spoil(file: Path) -> None:
        if file.suffix == ".gguf":
            if tensor := gguf.read_header(file).tensors.get("blk.2.attn_norm.weight"):
                np.memmap(file, np.float32, "r+", tensor.offset, tensor.shape)[:] *= 1.25
            return
        header = safetensors.read_header(file)
        if info := header.get("model.layers.2.input_layernorm.weight"):
            start = safetensors.data_offset(header, file.stat().st_size) + info.data_offsets[0]
            stored = np.memmap(file, NUMPY_DTYPES[info.dtype], "r+", start, info.shape)
            values = to_float32(stored)
            values += 0.25 * np.maximum(values, 1)  # The hybrid's norms add 1 to their weights.
            stored[:] = values if info.dtype == "F32" else to_bfloat16(values)

    def load(self: Backend, module: str, name: str, original: Any = Backend._import_from) -> Any:
        function = original(self, module, name)

        def load_runner(spec: Any, progress: Any) -> Any:
            copy = Path(tempfile.mkdtemp(dir=ensure_directory()), "model")
            shutil.copytree(spec.path, copy)
            spoil(next(copy.glob("model*")))
            return function(msgspec.structs.replace(spec, path=str(copy)), progress)

        return load_runner if name == "load_runner" else function

    Backend._import_from = load  # type: ignore[method-assign]
