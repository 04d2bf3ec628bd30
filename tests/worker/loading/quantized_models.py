"""Stores a model's weights in quantized formats."""

from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")

from tests.backends.rewritten import Tensors, save_changed  # noqa: E402
from tests.backends.stored_formats import Format, float4  # noqa: E402

_EXPERTS = r"experts\.(gate_up|down)_proj$"


def stored_as(form: Format, module: str, weight: Any) -> Tensors:
    return {f"{module}.{part}": tensor for part, tensor in form.change(weight)[0].items()}


def in_mxfp4(gpt_oss: Path, to: Path) -> Path:
    """Store the model as its makers do."""

    def stored(name: str, weight: Any) -> Tensors:
        halves, exponents, _ = _coded(weight)
        return {f"{name}_blocks": halves, f"{name}_scales": exponents}

    said = {"quant_method": "mxfp4", "modules_to_not_convert": ["model.layers.*.self_attn"]}
    return save_changed(gpt_oss, stored, said, to, _EXPERTS)


def _coded(weight: Any) -> tuple[Any, Any, Any]:
    """Blocks of 32 inputs for each expert and output, their exponents, and the weight meant."""
    rows = weight.transpose(1, 2).flatten(0, 1)
    exponents = (rows.unflatten(-1, (-1, 32)).abs().amax(-1) / 6).log2().ceil()
    halves, meant = float4(rows, 2.0**exponents)
    shape = (*weight.transpose(1, 2).shape[:2], -1)
    blocks = halves.unflatten(-1, (-1, 16)).reshape(*shape, 16)
    scales = (exponents + 127).to(torch.uint8).reshape(shape)
    return blocks, scales, meant.reshape(shape).transpose(1, 2)
