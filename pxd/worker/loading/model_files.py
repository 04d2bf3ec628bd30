"""Reads a model's files for all executors, and checks that they can be loaded.

A stage runs the layers [start, end). A model's `splits` are the layer indices at which one stage
may end and the next begin. A variant is a model with its options, such as a longer context.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from pxd.executors.protocol import ExecutorError, LoadSpec, ModelDescription, ModelRefused
from pxd.model_options import DEFAULT_VARIANT, ModelVariant
from pxd.models.config import CONTEXT_LENGTH_KEYS, ModelConfig
from pxd.models.describe import ModelFiles, describe_files
from pxd.models.errors import ModelError
from pxd.models.rope_scaling import choose_yarn_scaling
from pxd.models.vision import Vision, read_vision
from pxd.units import format_layer_range

MAX_LISTED_NAMES = 5
DEFAULT_CONTEXT = 4096
KV_QUANT_GROUP_SIZE = 32
"""With `--kv-bits 8`, this many values of an attention head (or a multiple) share a scale."""


@contextmanager
def as_executor_error() -> Iterator[None]:
    """Turn a `ModelError` into an `ExecutorError`; also works as a decorator."""
    try:
        yield
    except ModelError as error:
        raise ExecutorError(str(error)) from error


@as_executor_error()
def open_files(path: Path, variant: ModelVariant = DEFAULT_VARIANT) -> ModelFiles:
    """Describe the files in `path`, for that variant of the model. Raises `ExecutorError`."""
    # The daemon compares the weights with their digests, before and after a load.
    model_files = describe_files(path)
    scaled = variant.scaled_context
    if scaled and (yarn := choose_yarn_scaling(ModelConfig.read(path), scaled)):
        return msgspec.structs.replace(model_files, context=scaled, yarn=yarn)
    return model_files


@as_executor_error()
def find_usable_vision(path: Path, variant: ModelVariant) -> Vision | None:
    """Describe the model's vision encoder; None if it takes no images. Raises `ExecutorError`."""
    vision = read_vision(path) if variant.vision else None
    return None if vision is None or vision.refusal else vision


def drop_deepstack_splits(splits: tuple[int, ...], vision: Vision | None) -> tuple[int, ...]:
    """Drop the splits among DeepStack layers: only the first stage has their embeddings."""
    return tuple(
        boundary for boundary in splits if vision is None or boundary >= vision.deepstack_layers
    )


def kv_bits_error(reason: str) -> ExecutorError:
    return ExecutorError(f"--kv-bits 8 is not possible: {reason}; use --kv-bits 16")


def check_kv_dims(head_dims: Collection[int], *, whole_model: bool) -> None:
    """Check that KV heads of these sizes can be stored in 8 bits. Raises `ExecutorError`."""
    if whole_model and not head_dims:
        raise kv_bits_error("this model has only state, windows or compressed KV")
    if indivisible := [dim for dim in head_dims if dim % KV_QUANT_GROUP_SIZE]:
        raise kv_bits_error(
            f"this model's heads have {indivisible[0]} values, "
            f"not a multiple of {KV_QUANT_GROUP_SIZE}"
        )


def open_stage_files(spec: LoadSpec) -> ModelFiles:
    """Describe the files to be loaded. Raises `ExecutorError` if they do not match `spec`."""
    model_files = open_files(Path(spec.path), spec.variant)
    if not 0 <= spec.start < spec.end <= model_files.layers:
        raise ExecutorError(
            f"no layers {format_layer_range(spec.start, spec.end)}: "
            f"the model has {model_files.layers}"
        )
    return model_files


def build_description(
    model_files: ModelFiles,
    *,
    hidden_size: int,
    context: int,
    kv_bytes_per_token: tuple[int, ...],
    splits: tuple[int, ...],
    state_bytes: tuple[int, ...] = (),
    why_whole: str = "",
) -> ModelDescription:
    """Describe a model from its files and the sizes that the executor has found.

    `why_whole` replaces the default reason for a model without `splits`.
    """
    unsupported = ""
    if not splits and model_files.layers > 1:
        why_whole = why_whole or "more than the hidden state crosses every layer"
        unsupported = f"{model_files.architecture} cannot be split: {why_whole}"
    return ModelDescription(
        layers=model_files.layers,
        hidden_size=hidden_size,
        context=context,
        layer_bytes=model_files.layer_bytes,
        embedding_bytes=model_files.embedding_bytes,
        lm_head_bytes=model_files.lm_head_bytes,
        tied=model_files.tied,
        kv_bytes_per_token=kv_bytes_per_token,
        state_bytes=state_bytes if any(state_bytes) else (),
        splits=splits,
        unsupported=unsupported,
    )


def find_context_length(*settings: object) -> int:
    """Return the context length in a library's config objects, for a config.json without one."""
    for config in settings:
        for name in CONTEXT_LENGTH_KEYS:
            value = getattr(config, name, None)
            if isinstance(value, int) and value > 0:
                return value
    return DEFAULT_CONTEXT


def check_cuts(model_files: ModelFiles, splits: tuple[int, ...], start: int, end: int) -> None:
    """Check that layers [start, end) can be a stage. Raises `ModelRefused`."""
    forbidden = {start, end} - {0, model_files.layers, *splits}
    if forbidden:
        boundary = forbidden.pop()
        allowed = ", ".join(map(str, splits)) or "nowhere"
        raise ModelRefused(
            f"{model_files.architecture} cannot be split after layer {boundary}; allowed: {allowed}"
        )


def check_skip(splits: tuple[int, ...], start: int, end: int, layer: int) -> None:
    """Check that a stage with layers [start, end) can begin at `layer`. Raises `ExecutorError`."""
    # A first stage never skips layers. Others may skip to any split within them.
    if layer != start and not (0 < start < layer < end and layer in splits):
        raise ExecutorError(
            f"a stage of layers {format_layer_range(start, end)} cannot begin at layer {layer + 1}"
        )


def check_tensors(
    library: str,
    model_files: ModelFiles,
    *,
    misshapen: Collection[str],
    lacking: Collection[str],
    unused: Collection[str],
) -> None:
    """Check that the files' tensors match the library's model. Raises `ModelRefused`."""
    if misshapen:
        raise ModelRefused(f"tensors of the wrong shape: {format_names(misshapen)}")
    unused = [name for name in unused if not model_files.is_ignorable(name)]
    if lacking:
        instead = f"; it has {format_names(unused)} instead" if unused else ""
        raise ModelRefused(f"the checkpoint lacks {format_names(lacking)}{instead}")
    if unused:
        # Ignoring tensors that belong to the weights would silently give wrong results.
        raise ModelRefused(
            f"{library}'s {model_files.architecture} does not use {format_names(unused)}: "
            "its output would be wrong"
        )


def format_names(names: Collection[str]) -> str:
    more = f" and {len(names) - MAX_LISTED_NAMES} more" if len(names) > MAX_LISTED_NAMES else ""
    return ", ".join(sorted(names)[:MAX_LISTED_NAMES]) + more


@contextmanager
def wrap_library_errors() -> Iterator[None]:
    """Turns any exception that a library raises about a model's files into an `ExecutorError`."""
    try:
        yield
    except ExecutorError:
        raise
    except Exception as error:
        raise ExecutorError(f"{type(error).__name__}: {error}") from error
