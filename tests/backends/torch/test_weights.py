"""Quantised weights on PyTorch: dequantised to the intended values, or refused."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.models import DEMO_DIRECTORY
from pxd.models.describe import describe_files
from pxd.models.formats.quant_config import parse_quant_config
from pxd.worker.loading.stage_memory import MEMORY_RESERVE_BYTES

torch = pytest.importorskip("torch")

import mlx.core as mx  # noqa: E402
import numpy as np  # noqa: E402

from pxd.backends.torch import loader, repack  # noqa: E402
from pxd.backends.torch.describe import describe  # noqa: E402
from pxd.backends.torch.stage_tensors import StageTensors  # noqa: E402
from pxd.worker.backend import Backend  # noqa: E402
from tests.backends.pipeline import Pipeline, new_engine  # noqa: E402
from tests.backends.rewritten import (  # noqa: E402
    LAYERS,
    Tensors,
    random,
    save_changed,
    scores,
)
from tests.support.torch_models import make_torch_model  # noqa: E402


class InMemory:
    """A stored tensor as safetensors shows one."""

    def __init__(self, tensor: Any) -> None:
        self.tensor = tensor

    def get_shape(self) -> list[int]:
        return list(self.tensor.shape)

    def get_dtype(self) -> str:
        return {
            torch.float32: "F32", torch.uint32: "U32", torch.int32: "I32",
            torch.int8: "I8", torch.uint8: "U8",
            torch.float8_e4m3fn: "F8_E4M3", torch.bfloat16: "BF16",
        }[self.tensor.dtype]  # fmt: skip

    def __getitem__(self, index: Any) -> Any:
        return self.tensor[index]


def read(tensors: Tensors, said: dict[str, Any]) -> dict[str, Any]:
    config = parse_quant_config(said)
    lazy = {name: InMemory(tensor) for name, tensor in tensors.items()}
    return repack.wrap_quantized_weights(lazy, config, torch.float32)


def random_codes(*shape: int, below: int) -> Any:
    source = torch.Generator().manual_seed(1)
    return torch.randint(0, below, shape, generator=source, dtype=torch.int32)


BLOCK = (48, 32)


def as_fp8(module: str, weight: Any) -> Tensors:
    rows, columns = (-(-size // side) for size, side in zip(weight.shape, BLOCK, strict=True))
    scales = 0.01 + random(rows, columns).abs()
    name = f"{module}.weight"
    return {name: weight.to(torch.float8_e4m3fn), f"{name}_scale_inv": scales}


def as_gptq(module: str, weight: Any) -> Tensors:
    out, size = weight.shape
    order = torch.arange(size, dtype=torch.int32).flip(0) // 32
    return {
        f"{module}.qweight": random_codes(size // 8, out, below=1 << 31),
        f"{module}.qzeros": random_codes(size // 32, out // 8, below=1 << 31),
        f"{module}.scales": random(size // 32, out, seed=2) * 0.02,
        f"{module}.g_idx": order,
    }


FP8 = {"quant_method": "fp8", "weight_block_size": list(BLOCK), "activation_scheme": "dynamic"}
GPTQ = {"quant_method": "gptq", "bits": 4, "group_size": 32, "desc_act": True}


@pytest.mark.parametrize(("change", "said"), [(as_fp8, FP8), (as_gptq, GPTQ)])
def test_fp8_and_gptq_models_match_their_dequantized_logprobs(
    tmp_path: Path, change: Any, said: dict[str, Any]
) -> None:
    base = make_torch_model("llama", tmp_path / "base")
    quantised = save_changed(base, change, said, tmp_path / "quantised")

    def plain(module: str, weight: Any) -> Tensors:
        return {name: tensor[...] for name, tensor in read(change(module, weight), said).items()}

    dense = save_changed(base, plain, None, tmp_path / "dense")
    assert scores(quantised, ["torch"], [3]) == pytest.approx(
        scores(dense, ["torch"], []), abs=1e-4
    )


def test_fp8_dequantization_handles_partial_edge_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repack, "CHUNK_ELEMENTS", 700)  # a few rows at a time
    weight, scales = random(100, 70).to(torch.float8_e4m3fn), random(3, 3, seed=1)
    got = read({"w": weight, "w_scale_inv": scales}, FP8)["w"][...]
    for row, column in [(0, 0), (47, 31), (48, 32), (99, 69)]:
        assert got[row, column] == weight[row, column].float() * scales[row // 48, column // 32]
    with pytest.raises(ExecutorError, match="w_scale_inv is not quantized as"):
        read({"w": weight, "w_scale_inv": random(2, 3)}, FP8)


def test_awq_weights_are_those_of_mlx_lm() -> None:
    from mlx_lm.utils import _transform_awq_weights

    tensors = {
        "m.qweight": random_codes(64, 4, below=1 << 31),
        "m.qzeros": random_codes(2, 4, below=1 << 31),
        "m.scales": random(2, 32),
    }
    said = {"quant_method": "awq", "bits": 4, "group_size": 32, "version": "gemm"}
    got = read(tensors, said)
    of_mlx = {name: mx.array(tensor.numpy()) for name, tensor in tensors.items()}
    of_mlx["m.qweight"], of_mlx["m.qzeros"] = (
        of_mlx[name].view(mx.uint32) for name in ("m.qweight", "m.qzeros")
    )
    theirs, packing = _transform_awq_weights(of_mlx, said)
    parts = [theirs[f"m.{part}"] for part in ("weight", "scales", "biases")]
    wanted = np.array(mx.dequantize(*parts, **packing))
    assert list(got) == ["m.weight"]
    assert np.allclose(got["m.weight"][...].numpy(), wanted, atol=1e-5)


@pytest.mark.parametrize("bits", [2, 4, 8])
@pytest.mark.parametrize("form", ["gptq", "gptq_v2"])
def test_gptq_weights_follow_their_groups_and_zero_points(bits: int, form: str) -> None:
    size, out, per = 64, 32, 32 // bits
    values = random_codes(size, out, below=1 << bits)
    zeros = random_codes(2, out, below=1 << bits) | 1  # none is 0
    scales, groups = random(2, out).half().float(), torch.arange(size, dtype=torch.int32) % 2
    kept = zeros - int(form == "gptq")

    def words(values: Any) -> Any:
        """Rows of codes in words of 32 bits, the first one lowest."""
        places = torch.arange(per) * bits
        found = (values.long().unflatten(-1, (-1, per)) << places).sum(-1)
        return torch.where(found >= 1 << 31, found - (1 << 32), found).int()

    tensors = {
        "m.qweight": words(values.t()).t().contiguous(),
        "m.qzeros": words(kept),
        "m.scales": scales,
        "m.g_idx": groups,
    }
    said = {"quant_method": "gptq", "bits": bits, "group_size": 32, "checkpoint_format": form}
    made = read(tensors, said)
    chosen = groups.long()
    assert torch.equal(made["m.weight"][...], ((values - zeros[chosen]) * scales[chosen]).t())


@pytest.mark.parametrize(
    ("said", "reason"),
    [
        ({"quant_method": "quark"}, "quantized with quark, which"),
        ({"quant_method": "awq", "bits": 4, "version": "gemv"}, "format gemv"),
        ({"quant_method": "gptq", "bits": 5}, "to 5 bits"),
        ({"quant_method": "compressed-tensors", "transform_config": {"a": 1}}, "are rotated"),
        ({"quant_method": "fp8", "weight_block_size": [0, 1]}, "invalid block size"),
        ({"quant_method": "bitsandbytes"}, "with bitsandbytes, .* pull a GGUF"),
        ({"bits": 4, "group_size": 64}, "MLX's format, .* pull a GGUF"),
    ],
)
def test_describe_and_load_refuse_unsupported_quantization_configs(
    tmp_path: Path, said: dict[str, Any], reason: str
) -> None:
    base = make_torch_model("llama", tmp_path / "base")
    path = save_changed(base, lambda module, t: {f"{module}.weight": t}, said, tmp_path / "m")
    for look in (lambda: describe(path), lambda: load(path)):
        with pytest.raises(ExecutorError, match=reason):
            look()


def load(path: Path) -> Any:
    return (
        Backend("torch")
        .engine()
        .load(LoadSpec(path=str(path), start=0, end=LAYERS), lambda _: None)
    )


def test_load_ignores_input_scale_but_rejects_unknown_quantization_tensors(tmp_path: Path) -> None:
    base = make_torch_model("llama", tmp_path / "base")
    unused = {"input_scale": random(1)}

    def also(module: str, weight: Any) -> Tensors:
        return {**as_fp8(module, weight), **{f"{module}.{n}": t for n, t in unused.items()}}

    load(save_changed(base, also, FP8, tmp_path / "known"))
    unused["smoothing"] = random(1)
    with pytest.raises(ExecutorError, match=r"does not use .*smoothing"):
        load(save_changed(base, also, FP8, tmp_path / "unknown"))


def test_load_checks_free_memory_against_the_dequantized_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = make_torch_model("llama", tmp_path / "base")
    path = save_changed(base, as_fp8, FP8, tmp_path / "m")
    of_files = sum(describe(path).layer_bytes)
    # Values of 32 bits instead of 8.
    monkeypatch.setattr(loader, "free_memory", lambda _: 3 * of_files + MEMORY_RESERVE_BYTES)
    with pytest.raises(ExecutorError, match="these layers take"):
        load(path)


def test_loaded_tensor_is_unaffected_by_overwriting_its_file(tmp_path: Path) -> None:
    """As when somebody copies new ones over it while the model is served."""
    directory = shutil.copytree(DEMO_DIRECTORY, tmp_path / "model")
    checkpoint, name = describe_files(directory), "model.layers.3.mlp.up_proj.weight"
    tensor = StageTensors(directory, checkpoint, 0, 8, None, lambda _: None).by_name[name][:]
    before = tensor.clone()
    path = directory / "model.safetensors"
    with path.open("r+b") as file:
        file.write(bytes(path.stat().st_size))
    assert torch.equal(tensor, before)


def test_replacing_the_weights_file_during_load_keeps_the_original_weights(tmp_path: Path) -> None:
    path = make_torch_model("llama", tmp_path)
    wanted = Pipeline.load(path, LAYERS, kinds=["torch"]).generate([1, 2, 3], 4)

    def replace(_: float) -> None:
        (path / "other").touch()
        (path / "other").replace(path / "model.safetensors")

    engine = new_engine("torch")
    engine.load(LoadSpec(path=str(path), start=0, end=LAYERS, kv_bytes=1 << 24), replace)
    assert Pipeline([engine]).generate([1, 2, 3], 4) == wanted
