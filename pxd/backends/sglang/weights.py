"""Passes a checkpoint's tensors to SGLang's loader, and refuses what that would hide: tensors that
are missing, too large or of no use to it.

There are three checks:

- Before loading, `check_headers` compares the shapes in the files' headers with transformers'
  model.
- While loading, `check_all_tensors_used` finds tensors that SGLang never touches.
- Afterward, `check_all_loaded` finds parameters that are still NaN, as they were allocated.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_leaves

from pxd.backends.sglang import patches
from pxd.backends.sglang.architectures import strip_language_model_prefix
from pxd.backends.torch.repack import pop_quantization
from pxd.backends.torch.skeleton import make_skeleton, read_config
from pxd.executors.protocol import ExecutorError, ModelRefused
from pxd.models.describe import ModelFiles
from pxd.models.formats.safetensors import read_header
from pxd.planning.cost.tensors import EMBEDDING
from pxd.worker.loading.model_files import check_tensors, format_names, open_files

MAX_MISSING_ROW_FRACTION = 0.01
"""The share of a parameter's rows that may be missing. Some are composed of several tensors."""
_KV_SCALE = re.compile(r"\.(k|v|kv)_(scale|zero_point)$")
"""These are for KV in FP8. SGLang would apply them to KV of 16 bits too, but pxd's rings do not."""


def check_headers(source: Path, model_files: ModelFiles, start: int, end: int) -> None:
    """Compare the tensors of layers [start, end) with transformers' model. Raises `ModelRefused`.

    SGLang would silently slice a tensor that is too large, and leave a missing norm at its initial
    value. The shapes of quantized tensors are not checked.
    """
    config = read_config(source)
    pop_quantization(config)  # so that the skeleton is an unquantized model
    expected_tensors = make_skeleton(config).state_dict()
    stage_names = model_files.tensors_for(start, end)
    misshapen = []
    for file in model_files.files_for(start, end):
        for name, info in read_header(source / file).items():
            if name not in stage_names or info.dtype not in ("F32", "BF16", "F16"):
                continue
            expected = expected_tensors.get(strip_language_model_prefix(name))
            if expected is not None and expected.shape != info.shape:
                misshapen.append(name)
    prefixes = [f"model.layers.{layer}." for layer in range(start, end)]
    if end == model_files.layers:
        prefixes.append("model.norm.")
    norms = {
        name for name in expected_tensors if "norm" in name and name.startswith(tuple(prefixes))
    }
    stored_names = {strip_language_model_prefix(name) for name in stage_names}
    lacking = norms - stored_names
    # If norms are missing, the error also names what the files have instead.
    unknown: set[str] = set()
    if lacking:
        unknown = {name for name in stored_names - expected_tensors.keys() if "experts" not in name}
    check_tensors("SGLang", model_files, misshapen=misshapen, lacking=lacking, unused=unknown)


def check_all_loaded(model: nn.Module) -> None:
    """Raise `ModelRefused` if the checkpoint lacks tensors, whose parameters are still NaN."""
    lacking = [name for name, value in model.named_parameters() if _has_missing_rows(value)]
    if lacking:
        raise ModelRefused(f"the checkpoint lacks all or parts of {format_names(lacking)}")


def _has_missing_rows(value: torch.Tensor) -> bool:
    """Whether too many rows of a float parameter are still all NaN."""
    if value.dtype not in (torch.float32, torch.bfloat16, torch.float16) or not value.numel():
        return False
    is_row_missing = (
        torch.isnan(value) if value.ndim < 2 else torch.isnan(value).flatten(1).all(dim=1)
    )
    # Stacked experts come from separate tensors, so not even one may be missing.
    max_missing = 0.0 if value.ndim > 2 else MAX_MISSING_ROW_FRACTION
    return bool(is_row_missing.float().mean() > max_missing)


@contextmanager
def check_all_tensors_used(source: Path, start: int, end: int) -> Iterator[None]:
    """Watch SGLang load layers [start, end). Raises `ExecutorError` if it skips their tensors."""
    model_files = open_files(source)

    def is_required(name: str) -> bool:
        """Whether it is an error if SGLang does not use this tensor."""
        if model_files.layer_of(name) is not None:
            return True
        # A tied `lm_head` is skipped with reason, and the embedding by all stages but the first.
        may_be_skipped = name.endswith("lm_head.weight") or EMBEDDING.search(name)
        return end == model_files.layers and not may_be_skipped

    with _track_unused_tensors(model_files, range(start, end)) as unused_names:
        try:
            yield
        except ExecutorError as error:
            if skipped := format_names([*filter(is_required, unused_names)]):
                raise ExecutorError(f"{error}; it has {skipped}, which SGLang skips") from error
            raise
    check_tensors(
        "SGLang", model_files, misshapen=(), lacking=(), unused=[*filter(is_required, unused_names)]
    )


@contextmanager
def _track_unused_tensors(model_files: ModelFiles, layers: range) -> Iterator[set[str]]:
    """Filter the tensors that SGLang loads, and track which of them it uses.

    SGLang gets only the language model, without other stages' layers, on which its MXFP4 loader
    fails. Yields a set that ends up with the names of the unused tensors.
    """
    unused: set[str] = set()

    class TrackedTensor(torch.Tensor):
        """A tensor that removes its name from `unused` as soon as any operation touches it."""

        @classmethod
        def __torch_function__(
            cls, run: Any, _types: Any, args: Any = (), kwargs: Any = None
        ) -> Any:
            for argument in tree_leaves((args, kwargs)):
                if isinstance(argument, cls):
                    unused.discard(argument.checkpoint_name)
            with torch._C.DisableTorchFunctionSubclass():
                return run(*args, **(kwargs or {}))

    def filter_and_track(
        tensors: Iterator[tuple[str, torch.Tensor]],
    ) -> Iterator[tuple[str, torch.Tensor]]:
        for name, tensor in tensors:
            is_ignorable = model_files.is_ignorable(name)
            layer = model_files.layer_of(name)
            if layer is not None and layer not in layers:
                continue
            # Skip what text generation does not need, such as a vision encoder. But
            # keep a layer's activation scales, for kernels that quantize their inputs.
            is_layer_scale = layer is not None and "scale" in name
            if (is_ignorable and not is_layer_scale) or _KV_SCALE.search(name):
                continue
            # A bias of zeros may stay unused: GPTQ writes those for layers that have none.
            if not is_ignorable and (not name.endswith(".bias") or tensor.any()):
                unused.add(name)
            tracked_tensor = tensor.as_subclass(TrackedTensor)
            tracked_tensor.checkpoint_name = name
            yield strip_language_model_prefix(name), tracked_tensor

    with patches.transform_loaded_weights(filter_and_track):
        yield unused
