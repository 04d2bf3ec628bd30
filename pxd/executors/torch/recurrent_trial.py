"""Checks that a model's recurrent layers continue from their state, and tries GPU kernels."""

from importlib.util import find_spec
from typing import Any

import torch

from pxd.executors.fast_paths import record_fast_path, try_fast_path
from pxd.executors.protocol import ModelRefused
from pxd.executors.torch.attention import UncachedAttention
from pxd.executors.torch.attention_trial import MAX_ROUNDING, nudged
from pxd.executors.torch.recurrent import RecurrentBatch, call_mixer, mixers_of
from pxd.executors.torch.stage import TorchStage
from pxd.wire import Row

CHUNKS = (Row(0, 0, 9, 0), Row(0, 9, 3, 0))
# Shares of an output's norm that are allowed beyond what rounding its input changes.
TOLERANCE_FLOAT32, TOLERANCE = 0.001, 0.05
LIBRARIES = ("fla", "causal_conv1d", "mamba_ssm")


def choose_recurrent_kernels(stage: TorchStage) -> None:
    """On a GPU, let mixers use the kernels of the `LIBRARIES` that are installed, if a prompt in
    chunks and a decode then give what transformers' plain code does."""
    mixers = [mixer for layer in stage.own_layers.values() for mixer in mixers_of(layer)]
    installed = [name for name in LIBRARIES if find_spec(name)]
    if not mixers:
        return
    if not installed:
        reason = "install flash-linear-attention and causal-conv1d, or mamba-ssm for Mamba"
        record_fast_path("kernels for recurrent layers", reason)
        return

    def run(mixer: Any, allowed: bool) -> torch.Tensor:
        mixer.uses_library_kernels, states = allowed, {0: dict[int, Any]()}
        inputs, parts = _inputs(stage, 13, torch.Generator().manual_seed(0)), []
        for row in (*CHUNKS, Row(0, 12, 1, 0)):
            some = inputs[:, row.position : row.position + row.count]
            parts.append(call_mixer(mixer, some, RecurrentBatch([row], states)))
        return torch.cat(parts, dim=1).float()

    @torch.inference_mode()
    def trial() -> None:
        for mixer in {type(mixer): mixer for mixer in mixers}.values():
            if not (error := _distance(run(mixer, True), run(mixer, False))) <= TOLERANCE:
                raise ValueError(f"their result differs from the plain path's by {error:.0%}")

    allowed = try_fast_path(f"kernels of {', '.join(installed)}", trial)
    for mixer in mixers:
        mixer.uses_library_kernels = allowed


def _inputs(stage: TorchStage, count: int, source: torch.Generator) -> torch.Tensor:
    """Random hidden states ``(1, count, hidden)``."""
    return torch.randn(1, count, stage.stream_size, generator=source).to(stage.device, stage.dtype)


def try_recurrence(stage: TorchStage) -> None:
    """Compare each mixer in two chunks with itself in one. Raises `ModelRefused`.

    Some of transformers' mixers read their state only for a single token, and begin anew for
    several. Every prompt of more than one chunk would then be computed wrongly.
    """
    count, source = sum(row.count for row in CHUNKS), torch.Generator().manual_seed(0)
    tolerance = TOLERANCE_FLOAT32 if stage.dtype == torch.float32 else TOLERANCE
    for number, layer in stage.own_layers.items():
        for mixer in mixers_of(layer):
            inputs = _inputs(stage, count, source.manual_seed(0))
            with torch.inference_mode():
                whole = call_mixer(mixer, inputs, UncachedAttention()).float()
                chunked = call_mixer(mixer, inputs, RecurrentBatch(CHUNKS, {0: {}})).float()
                inputs = nudged(inputs, stage.dtype, source)
                rounded = call_mixer(mixer, inputs, UncachedAttention()).float()
            error, rounding = (_distance(found, whole) for found in (chunked, rounded))
            # Steps will report values that are not finite.
            if error > tolerance + min(rounding, MAX_ROUNDING):
                raise ModelRefused(
                    f"transformers' {stage.model.config.model_type} does not continue a prompt "
                    f"from its recurrent state: layer {number} differs by {error:.3g} of its size"
                )


def _distance(found: torch.Tensor, expected: torch.Tensor) -> float:
    """The max difference of float ``(1, tokens, hidden)``, as a share of a token's norm."""
    return float(((found - expected).norm(dim=-1) / expected.norm(dim=-1)).max())
