"""Merges a LoRA adapter into its base model, and writes the result to a new directory.

1. Read the adapter into one `WeightDelta` for each matrix that it changes.
2. Match the adapter's tensor names to those in the model's files.
3. Rewrite each weights file with the same header, a slice of rows at a time.

Weights are rounded like `mlx_lm.fuse` and PEFT's `merge_and_unload` do, unless that would round the
adapter's changes away. This runs in `pxd.backends.merge_worker`.
"""

import math
import re
import shutil
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from pxd.models.config import Config, ModelConfig, read_json
from pxd.models.containment import check_directory
from pxd.models.describe import ModelFiles, describe_files
from pxd.models.errors import ModelError
from pxd.models.file_patterns import TOKENIZER_PATTERNS, metadata_files
from pxd.models.formats.dtypes import NUMPY_DTYPES, to_bfloat16, to_float32
from pxd.models.formats.mapped_file import map_tensors, read_mapped
from pxd.models.formats.safetensors import TensorInfo, data_offset, read_header
from pxd.models.lora.adapter_files import (
    ADAPTER_CONFIG,
    MLX_WEIGHTS,
    PEFT_WEIGHTS,
    TOKENIZER_OVERRIDES,
    list_adapter_files,
)
from pxd.models.lora.read_adapter import (
    MERGE_WITH_PEFT,
    Deltas,
    StoredArray,
    WeightDelta,
    format_names,
    read_mlx_adapter,
    read_peft_adapter,
)
from pxd.models.lora.write_tasks import (
    RequestResources,
    WriteTask,
    row_slices,
    run_tasks,
    write_rows,
)
from pxd.models.template_files import read_templates, write_templates
from pxd.planning.cost.tensors import EMBEDDING

NUM_SAMPLED_VALUES = 1 << 16
"""How many values of a tensor are compared with what mlx-lm loads."""
MIN_DELTA_RETAINED = 0.98
"""The share of a change that rounding to the nearest value must keep."""

_WRAPPER_NAMES = {"base_layer", "base_model", "language_model", "model", "modules_to_save"}
"""Parts of tensors' names that differ between libraries, files and releases."""

ExpertIndex = tuple[int, ...]
"""An index into the leading axes of stacked experts; () for a plain matrix."""
MlxLoader = Callable[[Path, ModelFiles, Collection[str], int], Mapping[str, np.ndarray]]
"""Returns the first values of some of a model's parameters, as mlx-lm loads them."""


def merge(
    model: Path,
    adapter: Path,
    target: Path,
    load_with_mlx: MlxLoader,
    request_resources: RequestResources = lambda *_: 1,
) -> Iterator[float]:
    """Write the model with the adapter to the new directory `target`. Yields the fraction done.
    Raises `ModelError`, and whatever a damaged adapter leads to."""
    check_directory(adapter)
    config = read_json(adapter / ADAPTER_CONFIG)
    model_files = describe_files(model)
    if ModelConfig.read(model).quantization is not None:
        raise ModelError(
            "the model's weights are quantized, which would degrade the adapter: use the "
            "original model"
        )
    is_peft = "peft_type" in config  # Otherwise, mlx-lm has trained the adapter.
    adapter_deltas = (
        read_peft_adapter(config, adapter) if is_peft else read_mlx_adapter(config, adapter)
    )
    files = sorted({*model_files.shards.values()})
    headers = {file: read_header(model / file) for file in files}
    stored = {name: info for header in headers.values() for name, info in header.items()}
    model_deltas = _match_to_model(adapter_deltas, model_files, stored, config)
    total_bytes = sum((model / file).stat().st_size for file in files)
    # Only `_check_mlx_loads_unchanged` loads whole tensors.
    memory_bytes = 0 if is_peft else _estimate_mlx_load_bytes(model_deltas, stored)
    num_threads = request_resources(total_bytes, memory_bytes)
    if is_peft:
        _check_tied(model_deltas, model_files)
    else:
        _check_mlx_loads_unchanged(model, adapter_deltas, model_deltas, model_files, load_with_mlx)
    target.mkdir(parents=True, exist_ok=True)
    _copy_metadata(model, adapter, target)
    tasks = (
        task
        for file in files
        for task in _create_write_tasks(
            model / file, target / file, headers[file], model_deltas, round_delta=not is_peft
        )
    )
    yield from run_tasks(tasks, total_bytes, num_threads)


def _create_write_tasks(
    source: Path,
    target: Path,
    header: Mapping[str, TensorInfo],
    model_deltas: Deltas,
    *,
    round_delta: bool,
) -> Iterator[WriteTask]:
    """Write a file's header, and yield a task for each slice of its tensors. Tensors that the
    adapter does not change are copied."""
    data = np.asarray(np.memmap(source, np.uint8, "r"))
    tensors = map_tensors(source)
    data_start = data_offset(header, data.size)
    target.write_bytes(data[:data_start].data)

    def copy_bytes(start: int, end: int) -> int:
        return write_rows(target, start, 0, read_mapped(data, slice(start, end)))

    def merge_rows(name: str, start: int, expert: ExpertIndex, rows: slice) -> int:
        # Seeded, so that every node makes the same copy.
        rng = np.random.default_rng([zlib.crc32(name.encode()), *expert, rows.start])
        old = read_mapped(tensors[name][expert], rows)
        new = _round_keeping_delta(
            old, _apply_delta(old, model_deltas[name], expert, rows, round_delta=round_delta), rng
        )
        if not np.isfinite(to_float32(new)).all():
            raise ModelError(f"{name} would get weights that are not finite")
        return write_rows(target, start, rows.start, new)

    for name, info in sorted(header.items(), key=lambda item: item[1].data_offsets):
        start, end = (data_start + offset for offset in info.data_offsets)
        if name not in model_deltas:
            for part in row_slices(end - start, 1):
                yield partial(copy_bytes, start + part.start, start + part.stop)
            continue
        # A shape (2, out, in) gives the indexes (0,) and (1,). A plain matrix gives only ().
        for number, expert in enumerate(np.ndindex(info.shape[:-2])):
            matrix = tensors[name][expert]
            for rows in row_slices(len(matrix), math.prod(matrix.shape[1:])):
                yield partial(merge_rows, name, start + number * matrix.nbytes, expert, rows)


def _match_to_model(
    adapter_deltas: Deltas,
    model_files: ModelFiles,
    stored: Mapping[str, TensorInfo],
    config: Config,
) -> Deltas:
    """Return the changes by the names in the model's files. Raises `ModelError` for those that do
    not fit the model."""
    by_canonical_name: defaultdict[str, list[str]] = defaultdict(list)
    for name in model_files.shards:
        by_canonical_name[_canonical_name(name)].append(name)
    model_deltas: Deltas = {}
    mismatches = []
    obstacles = []  # Why an adapter that was made for this very model cannot be merged.
    for name, delta in adapter_deltas.items():
        for canonical, part in _split_by_expert(_canonical_name(name), delta, by_canonical_name):
            match by_canonical_name.get(canonical, []):
                case [key] if stored[key].dtype in NUMPY_DTYPES and part.fits(stored[key].shape):
                    model_deltas[key] = _combine_deltas(
                        key, model_deltas.get(key, WeightDelta()), part
                    )
                case [key] if num_tokens := _count_other_vocabulary(key, part, stored[key]):
                    obstacles.append(
                        f"it changes the vocabulary from {stored[key].shape[0]} to {num_tokens} "
                        "tokens"
                    )
                case [] if model_files.tied and canonical == "lm_head.weight":
                    obstacles.append("it trains lm_head, which the model has tied to its embedding")
                case [] if canonical.startswith(("score.", "classifier.")):
                    obstacles.append("it adds a head for classification")
                case [key]:
                    mismatches.append(f"{key}, which has the shape {stored[key].shape}")
                case _:
                    mismatches.append(name)
    if obstacles and not mismatches:
        raise ModelError(f"{obstacles[0]}; {MERGE_WITH_PEFT}")
    if mismatches or not model_deltas:
        made_for = config.get("base_model_name_or_path") or config.get("model")
        hint = f"; it was trained for {made_for}" if isinstance(made_for, str) else ""
        raise ModelError(
            f"it does not match the model: {format_names(mismatches) or 'it is empty'}{hint}"
        )
    return model_deltas


def _count_other_vocabulary(name: str, delta: WeightDelta, stored: TensorInfo) -> int:
    """Return for how many tokens `delta` was made, if it differs from the embedding or `lm_head`
    in that alone; else 0."""
    rows = delta.left if delta.replacement is None else delta.replacement
    if rows is None or not rows.ndim or not (EMBEDDING.search(name) or "lm_head." in name):
        return 0
    is_resized = rows.shape[:1] != stored.shape[:1] and delta.fits((len(rows), *stored.shape[1:]))
    return len(rows) if is_resized else 0


def _combine_deltas(name: str, first: WeightDelta, second: WeightDelta) -> WeightDelta:
    """Combine two deltas of one matrix: PEFT may store both a replacement and a low-rank update."""
    both_replace = first.replacement is not None and second.replacement is not None
    both_add = first.left is not None and second.left is not None
    if both_replace or both_add:
        raise ModelError(f"it changes {name} twice")
    second_only_replaces = second.left is None
    if second_only_replaces:
        return first._replace(replacement=second.replacement)
    return second._replace(replacement=first.replacement)


def _split_by_expert(
    name: str, delta: WeightDelta, keys: Mapping[str, object]
) -> Iterator[tuple[str, WeightDelta]]:
    """Split a delta of mlx-lm's stacked experts if the model stores each expert separately.

    mlp.switch_mlp.up_proj becomes mlp.experts.0.up_proj, mlp.experts.1.up_proj and so on. Any other
    delta is yielded unchanged. `keys` has the canonical names of the model's tensors.
    """
    left, right = delta.left, delta.right
    if name in keys or left is None or right is None or left.ndim < 3:
        yield name, delta
        return
    for index, (expert_left, expert_right) in enumerate(zip(left, right, strict=True)):
        expert_name = name.replace(".switch_mlp.", f".experts.{index}.")
        yield expert_name, delta._replace(left=expert_left, right=expert_right)


def _check_tied(model_deltas: Deltas, model_files: ModelFiles) -> None:
    """Raise `ModelError` if `lm_head` is tied to a changed embedding: PEFT changes only one of the
    two."""
    embeddings = [name for name in model_deltas if EMBEDDING.search(name)]
    if model_files.tied and embeddings:
        raise ModelError(
            f"it trains {format_names(embeddings)}, to which the model has tied its lm_head; "
            f"{MERGE_WITH_PEFT}"
        )


def _estimate_mlx_load_bytes(model_deltas: Deltas, stored: Mapping[str, TensorInfo]) -> int:
    """Return the memory in which mlx-lm reads the largest changed parameter, and stacks its
    experts."""
    sizes = Counter[str]()
    for name in model_deltas:
        sizes[re.sub(r"\.experts\.\d+", "", name)] += stored[name].nbytes
    return 2 * max(sizes.values(), default=0)


def _check_mlx_loads_unchanged(
    model: Path,
    adapter_deltas: Deltas,
    model_deltas: Deltas,
    model_files: ModelFiles,
    load_with_mlx: MlxLoader,
) -> None:
    """Raise `ModelError` if mlx-lm computes with other weights than those in the files: for some
    architectures it scales or transposes them."""
    # Layers are alike, so check one tensor for each name without its numbers.
    samples = {re.sub(r"\d+", "", name): name for name in adapter_deltas}
    loaded = load_with_mlx(model, model_files, [*samples.values()], NUM_SAMPLED_VALUES)
    keys = {_canonical_name(name): name for name in model_deltas}
    for name in samples.values():
        canonical = _canonical_name(name)
        values = loaded[name]
        # If the files store experts separately, the stack begins with the values of expert 0.
        key = keys.get(canonical) or keys[canonical.replace(".switch_mlp.", ".experts.0.")]
        tensor = map_tensors(model / model_files.shards[key])[key]
        stored = to_float32(tensor.reshape(-1)[:NUM_SAMPLED_VALUES])
        if not np.array_equal(stored, values[: stored.size]):
            raise ModelError(f"mlx-lm changes {key} when it loads the model")


def _copy_metadata(model: Path, adapter: Path, target: Path) -> None:
    for path in metadata_files(model):
        copy = target / path.relative_to(model)
        copy.parent.mkdir(exist_ok=True)
        shutil.copyfile(path, copy)
    # An adapter's own tokenizer replaces all files of the model's.
    if any(any(adapter.glob(pattern)) for pattern in TOKENIZER_PATTERNS):
        for path in [path for pattern in TOKENIZER_OVERRIDES for path in target.glob(pattern)]:
            path.unlink(missing_ok=True)
    for path in list_adapter_files(adapter):
        if path.name not in (ADAPTER_CONFIG, PEFT_WEIGHTS, MLX_WEIGHTS) and path.parent == adapter:
            shutil.copyfile(path, target / path.name)
    write_templates(target, read_templates(adapter) or read_templates(model))


def _apply_delta(
    old: StoredArray, delta: WeightDelta, expert: ExpertIndex, rows: slice, *, round_delta: bool
) -> StoredArray:
    """Return the new values in float32 of `old` ``(rows, …)``, the `rows` of one `expert` of a
    tensor. With `round_delta`, round what is added first, as mlx-lm does."""

    def read(tensor: StoredArray, rows: slice = rows) -> StoredArray:
        return to_float32(read_mapped(tensor[expert], rows))

    values = to_float32(old) if delta.replacement is None else read(delta.replacement)
    if delta.left is not None and delta.right is not None:
        added = (np.float32(delta.scale) * read(delta.left)) @ read(delta.right, slice(None))
        values += to_float32(_round_to_nearest(added, old.dtype)) if round_delta else added
    if delta.magnitudes is not None:  # DoRA scales each row to a trained norm.
        values *= (read(delta.magnitudes) / np.linalg.norm(values, axis=-1))[..., None]
    return values


def _round_keeping_delta(
    old: StoredArray, exact: StoredArray, rng: np.random.Generator
) -> StoredArray:
    """Round the new weights to the type of the `old` ones.

    Adapters from DPO or GRPO move most weights by less than half a step of 16 bits, so the nearest
    value is the old one. Stochastic rounding keeps such changes on average.
    """
    nearest = _round_to_nearest(exact, old.dtype)
    old_f32 = to_float32(old)
    delta = exact - old_f32
    nearest_f32 = to_float32(nearest)
    # Project the change that survives rounding onto the intended change.
    loses_delta = np.vdot(nearest_f32 - old_f32, delta) < MIN_DELTA_RETAINED * np.vdot(delta, delta)
    if old.itemsize != 2 or not loses_delta:
        return nearest
    # Neighboring values have neighboring bit patterns, so step by one toward the exact value.
    bits = nearest.view(np.uint16)
    # Each comparison is a mask of zeros and ones.
    bits = bits + (np.abs(exact) > np.abs(nearest_f32))
    bits = bits - (np.abs(exact) < np.abs(nearest_f32))
    neighbor = bits.view(old.dtype)
    # The closer the exact value is to the neighbor, the more likely that is chosen.
    distance = np.abs(to_float32(neighbor) - nearest_f32) * rng.random(exact.shape, np.float32)
    return np.where(distance < np.abs(exact - nearest_f32), neighbor, nearest)


def _round_to_nearest(values: StoredArray, kind: Any) -> StoredArray:
    return to_bfloat16(values) if kind == NUMPY_DTYPES["BF16"] else values.astype(kind)


def _canonical_name(name: str) -> str:
    """Drop the wrappers from a name: base_model.model.model.norm.weight becomes norm.weight."""
    return ".".join(part for part in name.split(".") if part not in _WRAPPER_NAMES)
