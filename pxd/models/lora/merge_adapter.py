"""Merges a LoRA adapter into a copy of a model. `pxd.executors.worker.copy_worker` runs it.

It reads the adapters of mlx-lm and of PEFT. Whatever would change the output is merged, or refused
by name. Weights are rounded as `mlx_lm.fuse` and PEFT's `merge_and_unload` do it, unless that loses
the adapter.

`merge` works in three steps:

1. Read the adapter into one `WeightDelta` per matrix (`changes`, by the adapter's names).
2. Match those to the model's tensors (`fitted`, by the names in the model's files).
3. Write each weights file again with the same header, a slice of rows at a time.

`expert` is an index into the leading axes of stacked experts, and () for a plain matrix.
"""

import math
import re
import shutil
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from pxd.models.config import Config, ModelConfig, read_json
from pxd.models.describe import ModelFiles, describe_files
from pxd.models.errors import ModelError
from pxd.models.hub.adapter_files import BESIDE, CONFIG, MLX, PEFT, files_of
from pxd.models.lora.copy_tasks import Admit, Task, row_slices, run_tasks, write_rows
from pxd.models.store.containment import check_directory
from pxd.models.store.manifest import TOKENIZERS, metadata_files
from pxd.models.store.model_store import make_empty
from pxd.models.template_files import read_templates, write_templates
from pxd.planning.cost.tensors import EMBEDDING
from pxd.weights.dtypes import NUMPY_DTYPES, to_bfloat16, to_float32
from pxd.weights.mapped_file import map_tensors, read_mapped
from pxd.weights.safetensors import TensorInfo, data_offset, read_header

SAMPLE = 1 << 16
"""How many values of a tensor are compared with what mlx-lm loads."""
LISTED = 4
"""How many names an error message lists."""
MIN_KEPT = 0.98
"""The share of a change that rounding to the nearest value must keep."""

_WRAPPER_NAMES = {"base_layer", "base_model", "language_model", "model", "modules_to_save"}
"""Parts of tensors' names that differ between libraries, files and releases."""

_PEFT_PART = re.compile(r"(.+)\.(lora_(?:embedding_)?[AB]|lora_magnitude_vector)(?:\.weight)?")
_TRAINING_SETTINGS = {
    "auto_mapping", "base_model_name_or_path", "bias", "eva_config", "exclude_modules",
    "inference_mode", "layers_pattern", "layers_to_transform", "lora_dropout", "megatron_core",
    "modules_to_save", "peft_version", "qalora_group_size", "revision", "target_modules",
    "task_type",
}  # fmt: skip
"""Settings of PEFT that matter while an adapter is trained; its tensors show the outcome."""
_PLAIN_INITS = (None, True, False, "gaussian", "eva", "orthogonal", "mica", "nora")
"""Initializations that leave the model's own weights as they are."""

StoredArray = np.ndarray[Any, Any]
"""An array of one of `NUMPY_DTYPES`."""
MlxLoader = Callable[[Path, ModelFiles, Collection[str], int], Mapping[str, np.ndarray]]
"""Returns the first values of some of a model's parameters, as mlx-lm loads them."""


class WeightDelta(NamedTuple):
    """How a matrix ``(..., out, in)`` changes: `whole` replaces it, `scale` · `left` ``(..., out,
    rank)`` · `right` ``(..., rank, in)`` is added, and DoRA scales its rows to the norms in
    `magnitudes` ``(..., out)``."""

    whole: StoredArray | None = None
    left: StoredArray | None = None
    right: StoredArray | None = None
    scale: float = 0.0
    magnitudes: StoredArray | None = None

    def fits(self, shape: tuple[int, ...]) -> bool:
        shapes = [] if self.whole is None else [self.whole.shape]
        if self.left is not None and self.right is not None:
            shapes.append((*self.left.shape[:-1], self.right.shape[-1]))
        if self.magnitudes is not None:
            shapes.append((*self.magnitudes.shape, shape[-1]))
        return set(shapes) == {shape}


Deltas = dict[str, WeightDelta]
"""The names are those of the library that trained the adapter."""


class _PeftConfig(msgspec.Struct):
    peft_type: str
    r: int
    lora_alpha: float
    use_rslora: bool = False
    use_dora: bool = False
    rank_pattern: dict[str, int] | None = None
    alpha_pattern: dict[str, float] | None = None
    init_lora_weights: bool | str | None = True


class _MlxParameters(msgspec.Struct):
    rank: int
    scale: float


class _MlxConfig(msgspec.Struct):
    lora_parameters: _MlxParameters | None = None
    fine_tune_type: str = "lora"


def merge(
    model: Path, adapter: Path, target: Path, load: MlxLoader, admit: Admit = lambda *_: 1
) -> Iterator[float]:
    """Write the model with the adapter to the new directory `target`. Yields the fraction done.
    Raises `ModelError`, and whatever a damaged adapter leads to."""
    check_directory(adapter)
    config = read_json(adapter / CONFIG)
    model_files = describe_files(model, layout_only=True)
    if ModelConfig.read(model).quantization is not None:
        raise ModelError(
            "the model's weights are quantized, which would degrade the adapter: use the "
            "original model"
        )
    is_peft = "peft_type" in config
    changes = _read_peft(config, adapter) if is_peft else _read_mlx(config, adapter)
    files = sorted({*model_files.shards.values()})
    headers = {file: read_header(model / file) for file in files}
    stored = {name: info for header in headers.values() for name, info in header.items()}
    fitted = _match_to_model(changes, model_files, stored, config)
    total_bytes = sum((model / file).stat().st_size for file in files)
    num_threads = admit(total_bytes, 0 if is_peft else _loading_bytes(fitted, stored))
    if is_peft:
        _check_tied(fitted, model_files)
    else:
        _check_mlx_loads_unchanged(model, changes, fitted, model_files, load)
    make_empty(target)
    _copy_metadata(model, adapter, target)
    tasks = (
        task
        for file in files
        for task in _file_tasks(
            model / file, target / file, headers[file], fitted, rounds=not is_peft
        )
    )
    yield from run_tasks(tasks, total_bytes, num_threads)


def _file_tasks(
    source: Path, target: Path, header: Mapping[str, TensorInfo], fitted: Deltas, *, rounds: bool
) -> Iterator[Task]:
    """Write a file's header, and yield a task for each slice of its tensors. Tensors that the
    adapter does not change are copied."""
    data = np.asarray(np.memmap(source, np.uint8, "r"))
    tensors = map_tensors(source)
    data_start = data_offset(header, data.size)
    target.write_bytes(data[:data_start].data)

    def copy(start: int, end: int) -> int:
        return write_rows(target, start, 0, read_mapped(data, slice(start, end)))

    def change(name: str, start: int, expert: tuple[int, ...], rows: slice) -> int:
        # Seeded, so that every node makes the same copy.
        random = np.random.default_rng([zlib.crc32(name.encode()), *expert, rows.start])
        old = read_mapped(tensors[name][expert], rows)
        new = _round_keeping_delta(
            old, _apply_delta(old, fitted[name], expert, rows, rounds=rounds), random
        )
        if not np.isfinite(to_float32(new)).all():
            raise ModelError(f"{name} would get weights that are not finite")
        return write_rows(target, start, rows.start, new)

    for name, info in sorted(header.items(), key=lambda item: item[1].data_offsets):
        start, end = (data_start + offset for offset in info.data_offsets)
        if name not in fitted:
            for part in row_slices(end - start, 1):
                yield partial(copy, start + part.start, start + part.stop)
            continue
        for number, expert in enumerate(np.ndindex(info.shape[:-2])):
            matrix = tensors[name][expert]
            for rows in row_slices(len(matrix), math.prod(matrix.shape[1:])):
                yield partial(change, name, start + number * matrix.nbytes, expert, rows)


def _parse_config(config: Config, kind: type[Any]) -> Any:
    try:
        return msgspec.convert(config, kind)
    except msgspec.ValidationError as error:
        raise ModelError(f"its {CONFIG} is damaged: {error}") from error


def _read_peft(raw: Config, adapter: Path) -> Deltas:
    config: _PeftConfig = _parse_config(raw, _PeftConfig)
    if config.peft_type != "LORA":
        raise ModelError(f"it is of the kind {config.peft_type!r}; pxd merges LoRA and DoRA")
    known = {*_TRAINING_SETTINGS, *_PeftConfig.__struct_fields__}
    if unknown := [key for key, value in raw.items() if value and key not in known]:
        raise ModelError(f"its {CONFIG} asks for what pxd cannot merge: {_format_names(unknown)}")
    if config.init_lora_weights not in _PLAIN_INITS:
        raise ModelError(
            f"`init_lora_weights` {config.init_lora_weights!r} changed the model's own weights "
            "before training: save the adapter with `path_initial_model_for_weight_conversion`"
        )
    changes: Deltas = {}
    parts: defaultdict[str, dict[str, StoredArray]] = defaultdict(dict)
    for name, values in _read_tensors(adapter / PEFT).items():
        if match := _PEFT_PART.fullmatch(name):
            module, part = match.groups()
            parts[module][part] = values
        else:
            changes[name] = WeightDelta(whole=values)
    for module, tensors in parts.items():
        name = module.removeprefix("base_model.model.")
        rank = _module_setting(config.rank_pattern, name, config.r)
        alpha = _module_setting(config.alpha_pattern, name, config.lora_alpha)
        is_embedding = "lora_embedding_A" in tensors
        names = ("lora_embedding_A", "lora_embedding_B") if is_embedding else ("lora_B", "lora_A")
        change = _make_delta(
            module, tensors, (*names, "lora_magnitude_vector"), transposed=is_embedding
        )
        _check_delta(module, change, rank, is_dora=config.use_dora)
        scale = alpha / (rank**0.5 if config.use_rslora else rank)
        changes[f"{module}.weight"] = change._replace(scale=scale)
    return changes


def _module_setting(patterns: Mapping[str, Any] | None, module: str, default: Any) -> Any:
    """Return the value of the first of PEFT's patterns that matches `module`, else `default`."""
    for pattern, value in (patterns or {}).items():
        if re.match(rf"(.*\.)?({pattern})$", module):
            return value
    return default


def _read_mlx(raw: Config, adapter: Path) -> Deltas:
    config: _MlxConfig = _parse_config(raw, _MlxConfig)
    parameters = config.lora_parameters
    if config.fine_tune_type not in ("lora", "dora") or parameters is None:
        raise ModelError(
            f"its {CONFIG} describes neither LoRA nor DoRA: merge it with `mlx_lm.fuse`, and use "
            "the result as a model"
        )
    parts: defaultdict[str, dict[str, StoredArray]] = defaultdict(dict)
    for name, values in _read_tensors(adapter / MLX).items():
        module, _, part = name.rpartition(".")
        parts[module][part] = values
    changes: Deltas = {}
    for module, tensors in parts.items():
        embeds = EMBEDDING.search(f"{module}.")
        names = ("lora_a", "lora_b") if embeds else ("lora_b", "lora_a")
        # The matrices of experts are stored the other way round.
        transposed = not embeds and all(tensor.ndim < 3 for tensor in tensors.values())
        change = _make_delta(module, tensors, (*names, "m"), transposed=transposed)
        _check_delta(module, change, parameters.rank, is_dora=config.fine_tune_type == "dora")
        changes[f"{module}.weight"] = change._replace(scale=parameters.scale)
    return changes


def _read_tensors(path: Path) -> dict[str, StoredArray]:
    if not path.is_file():
        raise ModelError(f"it has no {path.name}; pxd reads no pickle files, which can run code")
    tensors = map_tensors(path)
    if unsupported := read_header(path).keys() - tensors.keys():
        raise ModelError(f"these tensors are not plain floats: {_format_names(unsupported)}")
    return tensors


def _make_delta(
    module: str,
    tensors: Mapping[str, StoredArray],
    names: tuple[str, str, str],
    *,
    transposed: bool,
) -> WeightDelta:
    """Build a module's delta. `names` are the keys of the left matrix, the right matrix and DoRA's
    magnitudes in `tensors`."""
    left, right, magnitudes = map(tensors.get, names)
    if left is None or right is None or tensors.keys() - {*names}:
        raise ModelError(f"{module} has {_format_names(tensors)}, which pxd cannot merge")
    if transposed:
        left, right = left.T, right.T
    return WeightDelta(left=left, right=right, magnitudes=magnitudes)


def _check_delta(module: str, change: WeightDelta, rank: int, *, is_dora: bool) -> None:
    for matrix, axis in ((change.left, -1), (change.right, -2)):
        if matrix is None or matrix.ndim < 2 or matrix.shape[axis] != rank:
            raise ModelError(f"{module} does not have the rank {rank} that its {CONFIG} says")
    if (change.magnitudes is not None) != is_dora:
        raise ModelError(f"{module} {'lacks' if is_dora else 'has'} magnitudes for DoRA")


def _match_to_model(
    changes: Deltas, model_files: ModelFiles, stored: Mapping[str, TensorInfo], config: Config
) -> Deltas:
    """Return the changes by the names in the model's files. Raises `ModelError` for those that do
    not fit the model."""
    by_canonical_name: defaultdict[str, list[str]] = defaultdict(list)
    for name in model_files.shards:
        by_canonical_name[_canonical_name(name)].append(name)
    fitted: Deltas = {}
    mismatches = []
    for name, change in changes.items():
        for canonical, part in _per_expert(_canonical_name(name), change, by_canonical_name):
            match by_canonical_name.get(canonical, []):
                case [key] if stored[key].dtype in NUMPY_DTYPES and part.fits(stored[key].shape):
                    fitted[key] = _combine_deltas(key, fitted.get(key, WeightDelta()), part)
                case [key]:
                    mismatches.append(f"{key}, which has the shape {stored[key].shape}")
                case _:
                    mismatches.append(name)
    if mismatches or not fitted:
        made_for = config.get("base_model_name_or_path") or config.get("model")
        hint = f"; it was trained for {made_for}" if isinstance(made_for, str) else ""
        raise ModelError(
            f"it does not match the model: {_format_names(mismatches) or 'it is empty'}{hint}"
        )
    return fitted


def _combine_deltas(name: str, first: WeightDelta, second: WeightDelta) -> WeightDelta:
    """Combine two deltas of one matrix: PEFT may store both a replacement and a low-rank update."""
    both_replace = first.whole is not None and second.whole is not None
    both_add = first.left is not None and second.left is not None
    if both_replace or both_add:
        raise ModelError(f"it changes {name} twice")
    if second.left is None:
        return first._replace(whole=second.whole)
    return second._replace(whole=first.whole)


def _per_expert(
    name: str, change: WeightDelta, keys: Mapping[str, object]
) -> Iterator[tuple[str, WeightDelta]]:
    """Divide a change of mlx-lm's stacked experts if the files have each expert on its own."""
    left, right = change.left, change.right
    if name in keys or left is None or right is None or left.ndim < 3:
        yield name, change
        return
    for index, (expert_left, expert_right) in enumerate(zip(left, right, strict=True)):
        expert_name = name.replace(".switch_mlp.", f".experts.{index}.")
        yield expert_name, change._replace(left=expert_left, right=expert_right)


def _check_tied(fitted: Deltas, model_files: ModelFiles) -> None:
    """Raise `ModelError` if `lm_head` is tied to a changed embedding: PEFT changes only one of the
    two."""
    embeddings = [name for name in fitted if EMBEDDING.search(name)]
    if model_files.tied and embeddings:
        raise ModelError(
            f"the model also projects with {_format_names(embeddings)}, which it changes"
        )


def _loading_bytes(fitted: Deltas, stored: Mapping[str, TensorInfo]) -> int:
    """Return the memory in which mlx-lm reads the largest changed parameter, and stacks its
    experts."""
    sizes = Counter[str]()
    for name in fitted:
        sizes[re.sub(r"\.experts\.\d+", "", name)] += stored[name].nbytes
    return 2 * max(sizes.values(), default=0)


def _check_mlx_loads_unchanged(
    model: Path, changes: Deltas, fitted: Deltas, model_files: ModelFiles, load: MlxLoader
) -> None:
    """Raise `ModelError` if mlx-lm computes with other weights than those in the files: for some
    architectures it scales or transposes them."""
    # Layers are alike, so check one tensor for each name without its numbers.
    kinds = {re.sub(r"\d+", "", name): name for name in changes}
    loaded = load(model, model_files, [*kinds.values()], SAMPLE)
    keys = {_canonical_name(name): name for name in fitted}
    for name in kinds.values():
        short = _canonical_name(name)
        values = loaded[name]
        key = keys.get(short) or keys[short.replace(".switch_mlp.", ".experts.0.")]
        tensor = map_tensors(model / model_files.shards[key])[key]
        stored = to_float32(tensor.reshape(-1)[:SAMPLE])
        if not np.array_equal(stored, values[: stored.size]):
            raise ModelError(f"mlx-lm changes {key} when it loads the model")


def _copy_metadata(model: Path, adapter: Path, target: Path) -> None:
    for path in metadata_files(model):
        copy = target / path.relative_to(model)
        copy.parent.mkdir(exist_ok=True)
        shutil.copyfile(path, copy)
    # An adapter's own tokenizer replaces all files of the model's.
    if any(any(adapter.glob(pattern)) for pattern in TOKENIZERS):
        for path in [path for pattern in BESIDE for path in target.glob(pattern)]:
            path.unlink(missing_ok=True)
    for path in files_of(adapter):
        if path.name not in (CONFIG, PEFT, MLX) and path.parent == adapter:
            shutil.copyfile(path, target / path.name)
    write_templates(target, read_templates(adapter) or read_templates(model))


def _apply_delta(
    old: StoredArray, change: WeightDelta, expert: tuple[int, ...], rows: slice, *, rounds: bool
) -> StoredArray:
    """Return the new values in float32 of `old` ``(rows, …)``, the `rows` of one `expert` of a
    tensor. With `rounds`, round what is added first, as mlx-lm does."""

    def read(tensor: StoredArray, rows: slice = rows) -> StoredArray:
        return to_float32(read_mapped(tensor[expert], rows))

    values = to_float32(old) if change.whole is None else read(change.whole)
    if change.left is not None and change.right is not None:
        added = (np.float32(change.scale) * read(change.left)) @ read(change.right, slice(None))
        values += to_float32(_round_to_nearest(added, old.dtype)) if rounds else added
    if change.magnitudes is not None:
        values *= (read(change.magnitudes) / np.linalg.norm(values, axis=-1))[..., None]
    return values


def _round_keeping_delta(
    old: StoredArray, exact: StoredArray, random: np.random.Generator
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
    loses_delta = np.vdot(nearest_f32 - old_f32, delta) < MIN_KEPT * np.vdot(delta, delta)
    if old.itemsize != 2 or not loses_delta:
        return nearest
    # Neighboring values have neighboring bit patterns, so step by one toward the exact value.
    words = nearest.view(np.uint16)
    # Each comparison is a mask of zeros and ones.
    words = words + (np.abs(exact) > np.abs(nearest_f32))
    words = words - (np.abs(exact) < np.abs(nearest_f32))
    neighbor = words.view(old.dtype)
    # The closer the exact value is to the neighbor, the more likely that is chosen.
    distance = np.abs(to_float32(neighbor) - nearest_f32) * random.random(exact.shape, np.float32)
    return np.where(distance < np.abs(exact - nearest_f32), neighbor, nearest)


def _round_to_nearest(values: StoredArray, kind: Any) -> StoredArray:
    return to_bfloat16(values) if kind == NUMPY_DTYPES["BF16"] else values.astype(kind)


def _canonical_name(name: str) -> str:
    return ".".join(part for part in name.split(".") if part not in _WRAPPER_NAMES)


def _format_names(names: Any) -> str:
    first = [re.sub(r"[^\w.<>|(), -]", "?", str(name))[:120] for name in sorted(names)[:LISTED]]
    return ", ".join(first) + (f" and {len(names) - LISTED} more" if len(names) > LISTED else "")
