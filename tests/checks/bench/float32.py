"""Makes a copy of a model in float32, whose output hardly depends on batching.

In bf16 two tokens often tie except for rounding, which varies with the batch size, the prefill
chunks and the library.
"""

import json
import shutil
from pathlib import Path
from typing import Any


def copy_in_float32(model: Path, directory: Path) -> Path:
    """Write the copy into `directory`, which must not exist, and return it.

    All tensors come into one file, and through memory.
    """
    import mlx.core as mx

    directory.mkdir(parents=True)
    weights: dict[str, mx.array] = {}
    for path in model.iterdir():
        if path.suffix == ".safetensors":
            loaded: dict[str, mx.array] = mx.load(str(path))  # type: ignore[assignment]
            weights |= {
                name: value.astype(mx.float32) if mx.issubdtype(value.dtype, mx.floating) else value
                for name, value in loaded.items()
            }
        elif path.is_file() and not path.name.endswith(".safetensors.index.json"):
            shutil.copy(path, directory)
    mx.save_safetensors(str(directory / "model.safetensors"), weights, metadata={"format": "pt"})
    config = directory / "config.json"
    settings = _in_float32(json.loads(config.read_text())) | {"dtype": "float32"}
    config.write_text(json.dumps(settings, indent=1))
    return directory


def _in_float32(settings: dict[str, Any]) -> dict[str, Any]:
    """Settings of models with several parts name the type in each part, too."""
    changed = {
        name: _in_float32(value) if isinstance(value, dict) else value
        for name, value in settings.items()
    }
    return changed | {name: "float32" for name in ("dtype", "torch_dtype") if name in settings}
