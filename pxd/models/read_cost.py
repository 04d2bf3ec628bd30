"""Reads from a model's files how much memory and compute the model needs."""

from pathlib import Path

import msgspec

from pxd.models.config import ModelConfig, read_json
from pxd.models.containment import check_directory
from pxd.models.describe import ModelFiles, describe_files
from pxd.models.encoders import read_encoder_cost
from pxd.models.errors import ModelError
from pxd.models.gguf.cost import read_gguf_cost
from pxd.models.gguf.directory import is_gguf, weight_files
from pxd.models.shards import INDEX_NAME, read_named_header
from pxd.models.vision import add_vision_cost, read_vision, read_vision_cost, vision_from_config
from pxd.planning.cost.config import cost_from_config
from pxd.planning.cost.encoders import encoder_task
from pxd.planning.cost.tensors import StoredTensor, refine_with_tensors
from pxd.planning.model import Experts, ModelCost


def read_cost(directory: Path) -> ModelCost:
    """Return the cost of the model in `directory`. Raises `ModelError`.

    Sizes come from the tensors if all weight files are present, from an estimate scaled to the
    index's total if only an index is, and otherwise from the estimate alone.
    """
    check_directory(directory)
    path = directory / "config.json"
    config = read_json(path)
    if is_gguf(directory):
        return read_gguf_cost(directory, describe_files(directory, allow_partial=True))
    if encoder_task(config):
        return read_encoder_cost(directory, describe_files(directory, allow_partial=True))
    try:
        cost = cost_from_config(config)
        if not _has_layout(directory):
            return cost
        model_files = describe_files(directory, allow_partial=True)
        if model_files.has_exact_sizes:
            return refine_with_tensors(cost, config, read_tensors(directory, model_files))
    except ValueError as error:
        raise ModelError(f"{path}: {error}") from error
    return scale_cost(msgspec.structs.replace(cost, tied=model_files.tied), model_files.total_bytes)


def read_cost_with_vision(directory: Path, text_cost: ModelCost) -> ModelCost | str:
    """Add the vision encoder to `text_cost`, the cost of the language model alone.

    Returns a string instead if there is no usable encoder: the reason why pxd cannot run it, or ""
    for a text-only model. Raises `ModelError`.
    """
    config = ModelConfig.read(directory)
    has_layout = _has_layout(directory)
    vision = read_vision(directory) if has_layout else vision_from_config(config)
    if vision is None or vision.refusal:
        return vision.refusal if vision else ""
    encoder = read_vision_cost(directory, vision)
    if cost := add_vision_cost(text_cost, config.raw, encoder):
        return cost
    # A GGUF model: its config.json does not mention the encoder.
    return msgspec.structs.replace(text_cost, vision=encoder)


def _has_layout(directory: Path) -> bool:
    """Return whether the tensors' names are known, from an index or from weights files."""
    return (directory / INDEX_NAME).is_file() or bool(weight_files(directory))


def read_tensors(directory: Path, model_files: ModelFiles) -> dict[str, StoredTensor]:
    """Return all tensors of a model whose files are there. Raises `ModelError`."""
    upcast = model_files.upcast
    return {
        name: StoredTensor(tensor.dtype, tensor.shape, tensor.loaded_bytes(upcast=upcast))
        for file in sorted(set(model_files.shards.values()))
        for name, tensor in read_named_header(directory / file).items()
    }


def scale_cost(cost: ModelCost, total: int) -> ModelCost:
    """Scale all of a model's sizes in proportion, so that it has `total` bytes."""
    factor = total / cost.total_bytes
    return msgspec.structs.replace(
        cost,
        layer_bytes=tuple(round(size * factor) for size in cost.layer_bytes),
        embedding_bytes=round(cost.embedding_bytes * factor),
        lm_head_bytes=round(cost.lm_head_bytes * factor),
        experts=tuple(
            Experts(experts.total, experts.active, round(experts.bytes_each * factor))
            if experts
            else None
            for experts in cost.experts
        ),
    )
