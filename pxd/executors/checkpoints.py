"""Reads a model's files for all executors, and checks that they can be loaded."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
from huggingface_hub.errors import StrictDataclassError

from pxd.executors.protocol import ExecutorError, LoadSpec, ModelDescription, ModelRefused
from pxd.models.config import CONTEXT_NAMES, ModelConfig
from pxd.models.describe import Checkpoint, describe_checkpoint
from pxd.models.errors import ModelError
from pxd.models.rope_scaling import yarn_for
from pxd.models.vision import Vision, read_vision
from pxd.units import layer_range
from pxd.wire import DEFAULT_VARIANT, ModelVariant

UNREADABLE = (
    ValueError, KeyError, TypeError, AttributeError, ArithmeticError, OSError, RecursionError,
    StrictDataclassError,
)  # fmt: skip
"""What transformers raises for a configuration that it cannot read."""

LISTED_NAMES = 5
DEFAULT_CONTEXT = 4096
KV_GROUP = 32
"""With `--kv-bits 8`, so many values of a head share a scale, or a multiple of that."""


@contextmanager
def as_executor_error() -> Iterator[None]:
    """Turn a `ModelError` into an `ExecutorError`; also works as a decorator."""
    try:
        yield
    except ModelError as error:
        raise ExecutorError(str(error)) from error


@as_executor_error()
def open_checkpoint(path: Path, variant: ModelVariant = DEFAULT_VARIANT) -> Checkpoint:
    """Describe the files in `path`, for that variant of the model. Raises `ExecutorError`."""
    checkpoint = describe_checkpoint(path)
    scaled = variant.scaled_context
    if scaled and (yarn := yarn_for(ModelConfig.read(path), scaled)):
        return msgspec.structs.replace(checkpoint, context=scaled, yarn=yarn)
    return checkpoint


@as_executor_error()
def vision_to_run(path: Path, variant: ModelVariant) -> Vision | None:
    """None if that variant of the model is to get no images. Raises `ExecutorError`."""
    vision = read_vision(path) if variant.vision else None
    return None if vision is None or vision.refusal else vision


def splits_with_images(splits: tuple[int, ...], vision: Vision | None) -> tuple[int, ...]:
    """Only the first stage has DeepStack embeddings, so it needs the layers that get them."""
    return tuple(cut for cut in splits if vision is None or cut >= vision.deepstack_layers)


def refuse_kv_bits(reason: str) -> ExecutorError:
    return ExecutorError(f"--kv-bits 8 is not possible: {reason}; use --kv-bits 16")


def check_kv_dims(head_dims: Collection[int], *, whole_model: bool) -> None:
    """Raises `ExecutorError` unless keys and values of these sizes can be stored in 8 bits."""
    if whole_model and not head_dims:
        raise refuse_kv_bits("this model has only state, windows or compressed KV")
    if odd := [dim for dim in head_dims if dim % KV_GROUP]:
        raise refuse_kv_bits(f"this model's heads have {odd[0]} values, no multiple of {KV_GROUP}")


def read_checkpoint(spec: LoadSpec) -> Checkpoint:
    """Describe the files to be loaded. Raises `ExecutorError` if they do not match `spec`."""
    checkpoint = open_checkpoint(Path(spec.path), spec.variant)
    if spec.fingerprint and spec.fingerprint != checkpoint.fingerprint:
        raise ExecutorError(
            f"{spec.path} holds a different model from the plan's "
            f"(fingerprint {checkpoint.fingerprint[:12]}, not {spec.fingerprint[:12]}); "
            "put the same model on every node"
        )
    if not 0 <= spec.start < spec.end <= checkpoint.layers:
        raise ExecutorError(
            f"no layers {layer_range(spec.start, spec.end)}: the model has {checkpoint.layers}"
        )
    absent = set(checkpoint.files_for(spec.start, spec.end)) & set(checkpoint.missing)
    if absent:
        raise ExecutorError(
            f"{spec.path} lacks {', '.join(sorted(absent))}, which its index lists; "
            "fetch the model again"
        )
    return checkpoint


def describe_with(
    checkpoint: Checkpoint,
    *,
    hidden_size: int,
    context: int,
    kv_bytes_per_token: tuple[int, ...],
    splits: tuple[int, ...],
    state_bytes: tuple[int, ...] = (),
    why_whole: str = "",
) -> ModelDescription:
    """Describe a model by its files and the executor's findings. `why_whole` explains missing
    `splits`, unless every layer needs more than the hidden state."""
    unsupported = ""
    if not splits and checkpoint.layers > 1:
        why_whole = why_whole or "more than the hidden state crosses every layer"
        unsupported = f"{checkpoint.architecture} cannot be split: {why_whole}"
    return ModelDescription(
        layers=checkpoint.layers,
        hidden_size=hidden_size,
        context=context,
        layer_bytes=checkpoint.layer_bytes,
        embedding_bytes=checkpoint.embedding_bytes,
        lm_head_bytes=checkpoint.lm_head_bytes,
        tied=checkpoint.tied,
        kv_bytes_per_token=kv_bytes_per_token,
        state_bytes=state_bytes if any(state_bytes) else (),
        splits=splits,
        fingerprint=checkpoint.fingerprint,
        unsupported=unsupported,
    )


def context_of(*settings: object) -> int:
    """The longest sequence by the code's defaults, for a config.json that names none."""
    found = (getattr(one, name, None) for one in settings for name in CONTEXT_NAMES)
    return next((value for value in found if isinstance(value, int) and value > 0), DEFAULT_CONTEXT)


def check_cuts(checkpoint: Checkpoint, splits: tuple[int, ...], start: int, end: int) -> None:
    """Raises `ModelRefused` if the model cannot be cut into a stage [start, end)."""
    for cut in {start, end} - {0, checkpoint.layers, *splits}:
        allowed = ", ".join(map(str, splits)) or "nowhere"
        raise ModelRefused(
            f"{checkpoint.architecture} cannot be cut after layer {cut}; allowed: {allowed}"
        )


def check_skip(splits: tuple[int, ...], start: int, end: int, layer: int) -> None:
    """Raises `ExecutorError` if a stage that holds [start, end) cannot begin at `layer`."""
    if layer != start and not (0 < start < layer < end and layer in splits):
        raise ExecutorError(
            f"a stage of layers {layer_range(start, end)} cannot begin at layer {layer + 1}"
        )


def check_tensors(
    library: str,
    checkpoint: Checkpoint,
    *,
    misshapen: Collection[str],
    lacking: Collection[str],
    unused: Collection[str],
) -> None:
    """Raises `ModelRefused` if the files' tensors do not match the library's model."""
    if misshapen:
        raise ModelRefused(f"tensors of the wrong shape: {listed(misshapen)}")
    unused = [name for name in unused if not checkpoint.is_left_out(name)]
    if lacking:
        instead = f"; it has {listed(unused)} instead" if unused else ""
        raise ModelRefused(f"the checkpoint lacks {listed(lacking)}{instead}")
    if unused:
        # Ignoring tensors that belong to the weights would silently give wrong results.
        raise ModelRefused(
            f"{library}'s {checkpoint.architecture} has no use for {listed(unused)}: "
            "it would not compute what the model's makers intended"
        )


def listed(names: Collection[str]) -> str:
    more = f" and {len(names) - LISTED_NAMES} more" if len(names) > LISTED_NAMES else ""
    return ", ".join(sorted(names)[:LISTED_NAMES]) + more


@contextmanager
def explained() -> Iterator[None]:
    """Turns any exception that a library raises about a model's files into an `ExecutorError`."""
    try:
        yield
    except ExecutorError:
        raise
    except Exception as error:
        raise ExecutorError(f"{type(error).__name__}: {error}") from error
