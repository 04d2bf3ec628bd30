"""Starts fewer kernels than transformers' code: for one token, a GPU waits for the host.

Norms are replaced in all models, and attention and MLPs in the families of `cpu.fused`.
"""

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F

from pxd.executors.fast_paths import try_fast_path
from pxd.executors.torch.cpu.fused import FAMILIES, FusedAttention, FusedMLP, family_of
from pxd.executors.torch.gpu.compare import check_close, random_floats

Norm = Callable[[Any, torch.Tensor], torch.Tensor]
"""Normalises floats ``(..., n)`` with the weight and epsilon of a module, in their dtype."""


def fuse_on_gpu(model: Any) -> None:
    """Replace the parts of a loaded model."""
    norms = [module for module in model.modules() if _may_be_rms_norm(module)]
    if not norms or not try_fast_path("fused RMSNorm", partial(_fuse_norms, norms, model)):
        return
    kind = family_of(model)
    if kind not in (*FAMILIES, "Qwen3Moe", "Qwen3VLMoeText"):
        return
    model.get_decoder().rotary_emb.register_forward_hook(_rotations)
    for layer in model.get_decoder().layers:
        if type(layer).__name__ == f"{kind}DecoderLayer":
            layer.self_attn = GpuFusedAttention(layer.self_attn)
            if type(layer.mlp).__name__ == f"{kind}MLP":
                layer.mlp = FusedMLP(layer.mlp)


def _may_be_rms_norm(module: Any) -> bool:
    return (
        type(module).__name__.endswith("RMSNorm")
        and _epsilon(module) is not None
        and [name for name, _ in module.named_parameters()] in ([], ["weight"])
        and len(inspect.signature(module.forward).parameters) == 1
    )


def _epsilon(module: Any) -> float | None:
    return getattr(module, "variance_epsilon", getattr(module, "eps", None))


def _scaled(module: Any, hidden: torch.Tensor) -> torch.Tensor:
    return F.rms_norm(hidden, hidden.shape[-1:], getattr(module, "weight", None), _epsilon(module))


def _zero_centered(module: Any, hidden: torch.Tensor) -> torch.Tensor:
    """Scales by 1 + weight, which 16 bits would round."""
    normed = F.rms_norm(hidden, hidden.shape[-1:], None, _epsilon(module))
    return torch.addcmul(normed, normed, module.weight)


@torch.inference_mode()
def _fuse_norms(norms: list[Any], model: Any) -> None:
    """Give each module the `Norm` that computes the same, if any. Raises if the kernel is wrong."""
    probe, dtype = _probe(64, 1e-6), model.config.dtype
    found = F.rms_norm(probe.to(model.device, dtype), (64,), None, 1e-6)
    check_close(found, probe * (probe.square().mean(-1, keepdim=True) + 1e-6).rsqrt())
    by_kind: dict[str, Norm | None] = {}
    for module in norms:
        settings = [item for item in vars(module).items() if isinstance(item[1], int | float)]
        weights = [(each.shape, each.dtype, each.device) for each in module.parameters()]
        if (kind := str((type(module), settings, weights))) not in by_kind:
            by_kind[kind] = _equal_norm(module, model.device, dtype)
        if norm := by_kind[kind]:
            module.forward = partial(_in_dtype, dtype, norm, module)


def _equal_norm(module: Any, device: torch.device, dtype: torch.dtype) -> Norm | None:
    weight = getattr(module, "weight", None)
    if weight is not None and (weight.ndim, weight.dtype, weight.device) != (1, dtype, device):
        return None
    probe = _probe(64 if weight is None else len(weight), _epsilon(module) or 0).to(device, dtype)
    expected = module(probe)
    for norm in (_scaled,) if weight is None else (_scaled, _zero_centered):
        found = norm(module, probe)
        if found.dtype == expected.dtype and (found - expected).norm() < 0.01 * expected.norm():
            return norm
    return None


def _probe(size: int, epsilon: float) -> torch.Tensor:
    """float32 ``(2, size)`` that tell other norms apart: by mean, by groups, and by epsilon."""
    values = (random_floats(2, size) + 1) * torch.linspace(0.1, 2, size)
    return values * torch.tensor([[1], [epsilon**0.5]])


def _in_dtype(dtype: torch.dtype, norm: Norm, module: Any, hidden: torch.Tensor) -> torch.Tensor:
    """Some models keep their residual stream in float32."""
    return norm(module, hidden) if hidden.dtype == dtype else type(module).forward(module, hidden)


def _rotations(_module: Any, _inputs: Any, angles: Any) -> tuple[torch.Tensor, torch.Tensor]:
    """Turn cosines and sines into what each half of a head adds to both halves of the rotated one,
    ``(1, positions, 1, 2, head_dim / 2)``."""
    cosines, sines = (part.chunk(2, dim=-1)[0][:, :, None] for part in angles)
    return torch.stack([cosines, sines], dim=3), torch.stack([-sines, cosines], dim=3)


class GpuFusedAttention(FusedAttention):
    """Normalises queries and keys together, and rotates them with two kernels."""

    def __init__(self, own: Any) -> None:
        super().__init__(own)
        self.head_norms: torch.nn.Parameter | None = None
        if self.q_norm is not None:
            norms = (own.q_norm, self._queries), (own.k_norm, self._keys)
            joined = torch.cat([norm.weight.expand(count, -1) for norm, count in norms])
            self.head_norms = torch.nn.Parameter(joined, requires_grad=False)
            self._epsilon = own.q_norm.variance_epsilon

    def _rotate(self, heads: torch.Tensor, position_embeddings: Any) -> torch.Tensor:
        if self.head_norms is not None:
            heads = F.rms_norm(heads, (self._head_dim,), None, self._epsilon) * self.head_norms
        first, second = heads.unflatten(-1, (2, -1)).chunk(2, dim=3)
        of_first, of_second = position_embeddings
        return torch.addcmul(first * of_first, second, of_second).flatten(3)
