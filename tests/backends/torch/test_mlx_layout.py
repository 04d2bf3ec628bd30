"""PyTorch refuses unquantized files whose tensors mlx-lm has rearranged."""

from pathlib import Path

import pytest

pytest.importorskip("torch")

from pxd.backends.torch.describe import describe
from pxd.backends.torch.loader import load_runner
from pxd.executors.protocol import LoadSpec, ModelRefused
from pxd.models.describe import describe_files
from tests.support.tiny_models import make_in_process


@pytest.mark.parametrize("family", ["qwen3_5", "qwen3_next", "gpt_oss", "deepseek_v3"])
def test_torch_refuses_mlx_layout_weights_in_describe_and_every_stage(
    family: str, tmp_path: Path
) -> None:
    """In Qwen3.5's attention layers all shapes fit, but the norms are off by 1."""
    path = make_in_process(family, tmp_path)
    with pytest.raises(ModelRefused, match="pull a GGUF version"):
        describe(path)
    for layer in range(describe_files(path).layers):
        with pytest.raises(ModelRefused, match="pull a GGUF version"):
            load_runner(LoadSpec(path=str(path), start=layer, end=layer + 1), lambda _: None)
