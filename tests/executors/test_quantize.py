"""Quantised copies against those of mlx-lm's own converter."""

import json
import shutil
from pathlib import Path

import mlx.core as mx
import pytest
from mlx_lm.convert import convert

from pxd.executors.mlx import quantize as quantizer
from pxd.executors.mlx.quantize import quantize
from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.hugging_face import DEMO_DIRECTORY
from tests.models.files import write_model
from tests.tiny_models import make_in_process, save_tokenizer


def demo(directory: Path) -> None:
    """Its configuration names another type than the weights have, and it has one more file."""
    shutil.copytree(DEMO_DIRECTORY, directory)
    config = json.loads((directory / "config.json").read_text())
    (directory / "config.json").write_text(json.dumps(config | {"torch_dtype": "float16"}))
    (directory / "generation_config.json").write_text(json.dumps({"temperature": 0.6}))


def experts_apart(directory: Path) -> None:
    file = make_in_process("qwen3_moe", directory, dtype="bfloat16") / "model.safetensors"
    weights = mx.load(str(file))
    for name in [name for name in weights if ".switch_mlp." in name]:
        for index, expert in enumerate(weights.pop(name)):
            weights[name.replace("switch_mlp", f"experts.{index}")] = expert
    mx.eval(weights)
    mx.save_safetensors(str(file), weights)
    save_tokenizer(directory)


def content(directory: Path) -> dict[str, object]:
    others = [p for p in directory.iterdir() if p.name != "README.md" and "safet" not in p.name]
    shards = describe_files(directory).shards
    tensors = {name: mx.load(str(directory / file))[name] for name, file in shards.items()}
    return {path.name: path.read_bytes() for path in others} | {
        name: (each.dtype, each.shape, bytes(each)) for name, each in tensors.items()
    }


@pytest.mark.parametrize(("write", "bits"), [(demo, 4), (experts_apart, 3)])
def test_a_copy_is_what_mlx_lm_makes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, write, bits: int
) -> None:
    monkeypatch.setattr(quantizer, "SHARD_GIB", 0 if bits == 3 else 1)  # a file for each tensor
    source, ours, theirs = (tmp_path / name for name in ("source", "ours", "theirs"))
    write(source)
    seen = list(quantize(source, ours, bits))
    with mx.stream(mx.cpu):
        convert(str(source), str(theirs), quantize=True, q_bits=bits)
    assert content(ours) == content(theirs)
    assert seen == sorted(seen)
    assert seen[-1] == 1.0


def test_what_cannot_be_made_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"mlx-lm cannot convert .*odd: "):
        list(quantize(write_model(tmp_path / "odd"), tmp_path / "target", 4))
    with pytest.raises(FileExistsError):
        list(quantize(DEMO_DIRECTORY, write_model(tmp_path / "target"), 4))
