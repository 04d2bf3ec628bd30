"""The catalog's FP8, AWQ and MXFP4 reach the parameters that SGLang makes for a stage's layers.

Its loader runs, but neither its repacking nor its kernels: the weights are dequantised instead.
"""

import re
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch.nn import functional as F

from pxd.executors.protocol import ExecutorError, LoadSpec
from tests.backends import family_matrix
from tests.backends.families import Family, Reference
from tests.backends.rewritten import Tensors, save_changed
from tests.backends.stored_formats import FORMATS
from tests.sglang.as_gpu import as_gpu, kernel
from tests.sglang.family_cases import loaded
from tests.sglang.remote import Prepare, RemoteEngine
from tests.sglang.stages import KV_BYTES
from tests.support.tiny_configs import CONFIGS
from tests.support.torch_models import make_torch_model
from tests.worker.loading.quantized_models import _coded, stored_as

E2M1 = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6, -0.0, -0.5, -1, -1.5, -2, -3, -4, -6])
FP8 = {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [128, 128]}


def load(path: Path, prepare: Sequence[Prepare]) -> None:
    """The validation of layers 1 and 2 compares them with pxd's own reading of the files."""
    with closing(RemoteEngine(prepare=prepare)) as engine:
        engine.load(LoadSpec(path=str(path), start=1, end=3, kv_bytes=KV_BYTES), lambda _: None)


def widened(scales: torch.Tensor) -> torch.Tensor:
    return scales.repeat_interleave(128, 0).repeat_interleave(128, 1)


def plain_fp8() -> None:
    from sglang.srt.layers.quantization.fp8 import Fp8LinearMethod

    def apply(_self: Any, layer: Any, x: torch.Tensor, bias: Any = None) -> torch.Tensor:
        scales = widened(layer.weight_scale_inv.data)
        return F.linear(x, (layer.weight.float() * scales).to(x.dtype), bias)

    Fp8LinearMethod.process_weights_after_loading = lambda *_: None
    Fp8LinearMethod.apply = apply


def as_fp8(module: str, weight: torch.Tensor) -> Tensors:
    """Quantise a weight in blocks of 128 by 128, as Qwen does."""
    blocks = weight.float().unflatten(0, (-1, 128)).unflatten(2, (-1, 128))
    scales = blocks.abs().amax((1, 3)) / 448
    codes = (weight / widened(scales)).to(torch.float8_e4m3fn)
    return {f"{module}.weight": codes, f"{module}.weight_scale_inv": scales}


def test_fp8_qwen3_5_loads_and_passes_validation(tmp_path: Path) -> None:
    """As Qwen publishes it: the names, also of what is not quantised, are the multimodal ones."""
    text = CONFIGS["qwen3_5"]["text_config"] | {
        "num_hidden_layers": 4,
        "full_attention_interval": 2,
    }
    text |= {"hidden_size": 128, "intermediate_size": 128, "head_dim": 64, "dtype": "bfloat16"}
    text |= {"linear_key_head_dim": 64, "linear_value_head_dim": 32}
    base = make_torch_model("qwen3_5", tmp_path / "base", dtype="bfloat16", text_config=text)

    def stored(module: str, weight: Any) -> Tensors:
        name = module.replace("language_model.", "").replace("model.", "model.language_model.", 1)
        if not module.endswith(("_proj", "_qkv", "_z")):
            return {name if module.endswith(("A_log", "dt_bias")) else f"{name}.weight": weight}
        return as_fp8(name, weight)

    said = dict(FP8)
    said["modules_to_not_convert"] = [
        f"model.language_model.layers.{layer}.linear_attn.{name}"
        for layer in (0, 2)
        for name in ("conv1d", "in_proj_a", "in_proj_b")
    ]
    load(save_changed(base, stored, said, tmp_path / "stored", r"^model\."), [as_gpu, plain_fp8])


def apply_plain_experts(_self: Any, layer: Any, dispatch_output: Any) -> Any:
    from sglang.srt.layers.moe.fused_moe_native import moe_forward_native
    from sglang.srt.layers.moe.token_dispatcher import StandardCombineInput

    inputs = dispatch_output.hidden_states, dispatch_output.topk_output
    output = kernel(moe_forward_native)(layer, *inputs, layer.moe_runner_config)
    return StandardCombineInput(hidden_states=output)


def plain_fp8_experts() -> None:
    from sglang.srt.layers.quantization.fp8 import Fp8Config, Fp8MoEMethod

    def dequantize(_self: Any, layer: Any) -> None:
        for name in ("w13_weight", "w2_weight"):
            scales = torch.stack([*map(widened, getattr(layer, f"{name}_scale_inv").data)])
            values = (getattr(layer, name).float() * scales).to(torch.get_default_dtype())
            setattr(layer, name, torch.nn.Parameter(values, requires_grad=False))

    Fp8Config.get_supported_act_dtypes = lambda *_: [torch.float32, torch.bfloat16]
    Fp8MoEMethod.process_weights_after_loading = dequantize
    Fp8MoEMethod.apply = apply_plain_experts


@pytest.mark.parametrize(
    ("kinds", "num_gpus"), [(["sglang", "mlx"], 1), (["mlx", "sglang"], 1), (["sglang"], 2)]
)
def test_fp8_qwen3_next_matches_transformers(
    kinds: list[str], num_gpus: int, tmp_path: Path
) -> None:
    """In the layout of Qwen3-Next-80B-A3B-Instruct-FP8: each expert has tensors of its own, the
    small modules are listed as not quantised, and there is an MTP head. But it computes in
    float32, so that the comparison is strict."""
    sizes = {"hidden_size": 128, "head_dim": 128, "linear_key_head_dim": 128}
    sizes |= {"linear_value_head_dim": 128, "moe_intermediate_size": 256}
    family = Family("qwen3_next", sizes | {"shared_expert_intermediate_size": 256})
    is_quantised = r"(_proj|_qkvz)(\.weight)?$"

    def make_exact(name: str, weight: torch.Tensor) -> None:
        """MLX converts FP8 to 8-bit integers, which changes this random model's log probabilities
        by up to 0.4. So leave only weights that both formats hold exactly: in each row of a block,
        0 and one other value."""
        if re.search(is_quantised, name):
            for matrix in weight.view(-1, *weight.shape[-2:]):  # Experts are stacked.
                codes, scales = as_fp8(name, matrix).values()
                signs = codes.float()[:, :1].sign()
                matrix.copy_((codes.float() > 0) * signs * 112 * widened(scales))

    reference = Reference(family, tmp_path / "base", "sglang", adjust=make_exact)
    plain = [
        name.removesuffix(".weight")
        for name in load_file(reference.path / "model.safetensors")
        if not re.search(is_quantised, name)
    ]

    def stored(module: str, weight: torch.Tensor) -> Tensors:
        modules = {module, module.replace("model.layers.2.", "mtp.layers.0.")}
        return {name: part for each in modules for name, part in as_fp8(each, weight).items()}

    said = FP8 | {"fmt": "e4m3", "modules_to_not_convert": plain}
    path = save_changed(reference.path, stored, said, tmp_path / "stored", is_quantised)
    with loaded(path, (3,), kinds, num_gpus, prepare=[plain_fp8, plain_fp8_experts]) as pipeline:
        pipeline.start(prefill_chunk=40, offload_slots=0)
        prompt = family_matrix.text(0, 70)
        error = family_matrix.difference(reference, prompt, pipeline.run([prompt], 3)[0])
    assert error < family_matrix.TOLERANCE


def plain_awq() -> None:
    from sglang.srt.layers.quantization.awq.awq import AWQLinearMethod

    shifts = 4 * torch.tensor([0, 4, 1, 5, 2, 6, 3, 7])

    def apply(_self: Any, layer: Any, x: torch.Tensor, bias: Any = None) -> torch.Tensor:
        codes, zeros = (
            (each.data[..., None] >> shifts & 15).flatten(1)
            for each in (layer.qweight, layer.qzeros)
        )
        weight = (codes.unflatten(0, (len(zeros), -1)) - zeros[:, None]) * layer.scales[:, None]
        return F.linear(x, weight.flatten(0, 1).T.to(x.dtype), bias)

    AWQLinearMethod.process_weights_after_loading = lambda *_: None
    AWQLinearMethod.apply = apply


def test_awq_qwen3_loads_and_passes_validation(tmp_path: Path) -> None:
    base, [form] = make_torch_model("qwen3", tmp_path / "base", dtype="float16"), FORMATS["AWQ"]
    said = form.said | {"zero_point": True}
    load(save_changed(base, partial(stored_as, form), said, tmp_path / "stored"), [plain_awq])


def plain_mxfp4(order: tuple[int, int]) -> None:
    from sglang.srt.layers.quantization.mxfp4 import Mxfp4MoEMethod

    def dequantize(_self: Any, layer: Any) -> None:
        for name in ("w13_weight", "w2_weight"):
            packed, exponents = getattr(layer, name), getattr(layer, f"{name}_scale")
            codes = torch.stack([packed >> shift & 15 for shift in order], -1).flatten(-2)
            values = E2M1[codes.long()] * 2 ** (exponents.float() - 127).repeat_interleave(32, -1)
            setattr(layer, name, torch.nn.Parameter(values.bfloat16(), requires_grad=False))

    Mxfp4MoEMethod.process_weights_after_loading = dequantize
    Mxfp4MoEMethod.apply = apply_plain_experts


def test_mxfp4_gpt_oss_passes_validation_unless_nibbles_are_swapped(tmp_path: Path) -> None:
    sizes = {"intermediate_size": 64, "sliding_window": 128}
    base = make_torch_model("gpt_oss", tmp_path / "base", dtype="bfloat16", **sizes)

    def stored(name: str, weight: Any) -> Tensors:
        halves, exponents, _ = _coded(weight.float())
        return {f"{name}_blocks": halves, f"{name}_scales": exponents}

    said = {"quant_method": "mxfp4", "modules_to_not_convert": ["model.layers.*.self_attn"]}
    path = save_changed(base, stored, said, tmp_path / "stored", r"experts\.(gate_up|down)_proj$")
    load(path, [as_gpu, partial(plain_mxfp4, (0, 4))])
    with pytest.raises(ExecutorError, match="differ from those of transformers"):
        load(path, [as_gpu, partial(plain_mxfp4, (4, 0))])
