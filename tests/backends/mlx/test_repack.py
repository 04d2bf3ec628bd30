"""Weights on MLX that are not stored as config.json says: refused. The rest:
`loading/test_formats.py`."""

from pathlib import Path
from typing import Any

import pytest

from pxd.backends.mlx.describe import describe
from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.worker.backend import Backend

torch = pytest.importorskip("torch")

from tests.backends.rewritten import LAYERS, Tensors, random, save_changed  # noqa: E402
from tests.support.torch_models import make_torch_model  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_torch_model("llama", tmp_path_factory.mktemp("models") / "llama")


@pytest.mark.parametrize(
    ("said", "message"),
    [
        (
            {"quant_method": "fp8", "weight_block_size": [32, 32]},
            "weight_scale_inv is not quantized as",
        ),
        ({"quant_method": "fp8", "weight_block_size": [0, 1]}, "invalid block size"),
        ({"quant_method": "awq", "bits": 4, "version": "gemv"}, "in the format gemv"),
        ({"quant_method": "compressed-tensors", "transform_config": {"a": 1}}, "are rotated"),
        ({"quant_method": "quark"}, "quantized with quark"),
        (None, r"config\.json does not mention"),
    ],
)
def test_mismatched_or_unsupported_quantization_config_is_refused(
    plain: Path, tmp_path: Path, said: dict[str, Any] | None, message: str
) -> None:
    def coded(module: str, weight: Any) -> Tensors:
        name = f"{module}.weight"
        return {name: weight.to(torch.float8_e4m3fn), f"{name}_scale_inv": random(3, 3)}

    path = save_changed(plain, coded, said, tmp_path / "coded")
    for look in (describe, load):
        with pytest.raises(ExecutorError, match=message):
            look(path)


def load(path: Path) -> Any:
    return (
        Backend("mlx").engine().load(LoadSpec(path=str(path), start=0, end=LAYERS), lambda _: None)
    )
