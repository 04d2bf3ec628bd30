"""The facts about a family of models that its files do not state.

A family is the models that share a `model_type` in config.json. `table.py` has the values. MLX,
PyTorch and SGLang are the engines that run safetensors models.
"""

from collections.abc import Mapping
from typing import Literal, NamedTuple

import msgspec


class YarnLimits(NamedTuple):
    """What a model card says about YaRN, in tokens."""

    trained: int
    max_context: int


class SglangModel(NamedTuple):
    """SGLang's code for a family. `scripts/check architectures sglang` checks each entry."""

    module: str  # in `sglang.srt.models`
    name: str  # of the class
    has_windows: bool = False  # whether it honors `sliding_window`
    has_rings: bool = False  # whether windows take memory only for their size; see window_rings.py


class VisionTraits(msgspec.Struct, frozen=True, kw_only=True):
    """How a family takes images. A new one also needs its sizes in `planning/cost/vision.py`, and
    its code in `backends/mlx/vision/vision_models.py`."""

    mrope_section: tuple[int, ...] = ()
    """transformers' default: the frequencies for time, row and column. Empty without M-RoPE."""
    interleaves_mrope: bool = False
    """Whether the three take frequencies by turns, instead of a section each."""
    deepstack: bool = False
    """Whether features from inner layers of the encoder are added to the first decoder layers."""
    bidirectional: Literal["never", "always", "in windows, if configured"] = "never"
    """Where an image's tokens attend to each other."""
    scales_embeddings: bool = False
    """Whether token embeddings are multiplied by the root of the hidden size."""
    processor: str = ""
    """The `model_type` whose processor pxd uses instead of its own."""
    imports_torchvision: bool = False
    """Whether its processor imports torchvision even with the image processor for Pillow."""
    on_sglang: bool = False
    """Whether pxd supports its images on SGLang. That excludes DeepStack, and bidirectional
    attention outside the windows of a model with `has_rings`."""


class Family(msgspec.Struct, frozen=True, kw_only=True):
    """The defaults describe a family about which pxd knows nothing."""

    text_type: str = ""
    """The `model_type` of its language model alone, if that has one of its own."""
    runs_as: str = ""
    """The `model_type` under which transformers and SGLang have its code, if it is another."""
    vision: VisionTraits | None = None
    """None if pxd cannot run its vision encoder."""
    yarn: Mapping[int, YarnLimits] = {}
    """The documented YaRN limits, by the context length that config.json states."""
    sglang: SglangModel | None = None
    not_on_sglang: str = ""
    """Why it has no `sglang`; empty if `scripts/check architectures sglang` finds the reason."""
    not_on_torch: str = ""
    """Why PyTorch refuses it, and what to do; empty if a dry run decides."""
    torch_runs: Literal["as listed", "language model", "whole"] = "as listed"
    """What PyTorch builds of a multimodal model: the class that transformers lists for text, the
    language model though it is not listed, or the whole model without its vision encoder."""
    has_mlx_drafter: bool = False
    """Whether MLX runs its MTP head, with mlx-vlm's code. Tests compare each with that."""
    indexes_tokens: bool = False
    """Whether its sparse attention chooses single positions, which PyTorch can run. Others choose
    blocks or pooled positions, which validation is too short to notice."""
