import json
from pathlib import Path

import mlx.core as mx

from pxd.models import DEMO_DIRECTORY
from tests.checks.bench.float32 import copy_in_float32


def test_copy_in_float32_changes_dtype_but_not_weight_values(tmp_path: Path) -> None:
    copy = copy_in_float32(DEMO_DIRECTORY, tmp_path / "copy")
    settings, before = (
        json.loads((path / "config.json").read_text()) for path in (copy, DEMO_DIRECTORY)
    )
    assert before["torch_dtype"] == "bfloat16"
    assert settings == before | {"torch_dtype": "float32", "dtype": "float32"}
    weights, stored = (
        dict(mx.load(str(path / "model.safetensors"))) for path in (copy, DEMO_DIRECTORY)
    )
    assert weights.keys() == stored.keys()
    assert {value.dtype for value in weights.values()} == {mx.float32}
    assert all(mx.array_equal(weights[name], value) for name, value in stored.items())
    assert (copy / "tokenizer.json").exists()
