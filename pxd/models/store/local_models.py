"""Lists the models that the hub's client, Ollama, LM Studio and llama.cpp keep on this machine.

It also knows how GGUF files are named. A large model is split into parts
(NAME-00001-of-00003.gguf), and its projector, or vision encoder, has "mmproj" in its name. Ollama
names files by digest instead, and lists them as the "layers" of a JSON manifest.
"""

import os
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import msgspec

from pxd.cluster.model_names import full_name, is_quantization, looks_like_gguf, parse_quantization
from pxd.models.config import ModelConfig, read_json
from pxd.models.describe import indexed_files
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import auxiliary_kind
from pxd.models.store.containment import check_file
from pxd.settings import GGUF
from pxd.weights.gguf import read_header

DEFAULT_QUANTIZATION = "Q4_K_M"
"""Used if a name has none, as in llama.cpp and Ollama."""

HUB = "Hugging Face"
_OLLAMA_MEDIA_TYPE = "application/vnd.ollama.image."
_WEIGHTS = "model*.safetensors"
_FIRST_PART = re.compile(r"(.+-)00001(-of-(\d{5})\.gguf)")
"""The first file of a model in several parts."""
_AUXILIARY_NAME = re.compile(r"(?i:mmproj)|imatrix|(mtp|dflash|dspark|eagle3)-")


class LocalModel(msgspec.Struct, frozen=True):
    name: str
    """What `pxd pin` takes."""
    source: str
    """A hub id, a directory, a GGUF file, or Ollama's manifest of one."""
    program: str
    format: str
    size: int
    """In bytes."""


def local_models() -> list[LocalModel]:
    """List the local models, sorted by name. If two share a name, the later one goes by its path,
    unless it is in the hub's cache."""
    by_name: dict[str, LocalModel] = {}
    for program, path in _paths():
        try:
            model = _read(program, path)
        except (ModelError, OSError):
            continue  # It is incomplete, or in a format that pxd does not read.
        if model.name in by_name and program != HUB:
            model = msgspec.structs.replace(model, name=str(path))
        by_name.setdefault(model.name, model)
    return sorted(by_name.values(), key=lambda model: model.name.lower())


def find_local(name: str, *, hub_only: bool = False) -> LocalModel | None:
    """Return the model that `local_models` calls `name`, which may lack the usual version or
    quantization. `hub_only` leaves out the models of other programs than the hub's client."""
    models = (model for model in local_models() if model.program == HUB or not hub_only)
    by_name = {model.name: model for model in models}
    # The exact name comes first: for a repository with both formats, it means the safetensors.
    names = [name, f"{name}:latest"]
    if looks_like_gguf(name):
        names.append(f"{name}:{DEFAULT_QUANTIZATION}")
    return next((by_name[candidate] for candidate in names if candidate in by_name), None)


def gguf_of(file: Path) -> Path:
    """Return a GGUF file, or the one that a manifest of Ollama names. Raises `ModelError`."""
    return layers_of(file).get("model", file)


def layers_of(file: Path) -> dict[str, Path]:
    """Return the files that a manifest of Ollama names, by their kinds; none for a GGUF file.
    Raises `ModelError`."""
    if file.suffix == GGUF:
        return {}
    layers = {
        layer.kind.removeprefix(_OLLAMA_MEDIA_TYPE): layer for layer in _read_manifest(file).layers
    }
    # A manifest is ROOT/manifests/HOST/OWNER/MODEL/TAG, and its files are in ROOT/blobs.
    if "model" not in layers or len(file.parents) < 5:
        raise ModelError(f"{file} names no GGUF file")
    blobs = file.parents[4] / "blobs"
    files = {kind: blobs / layer.digest.replace(":", "-") for kind, layer in layers.items()}
    for blob in files.values():
        check_file(blob, blobs)
    return files


def parts_of(file: Path) -> list[Path]:
    """Return all parts of a GGUF file, of which `file` is the first. That may be a link, as a
    model's directory may; the others must lie beside it or its target. Raises `ModelError`."""
    parts = part_names(file)
    home = Path(os.path.realpath(file)).parent
    for part in parts:
        is_beside = Path(os.path.realpath(part)) == home / part.name or part == file
        check_file(part, home if is_beside else file.parent)
    return parts


def projectors_of(file: Path) -> list[Path]:
    """Return the files that may be the vision encoder of a GGUF file or of Ollama's manifest, the
    best first. Raises `ModelError`."""
    if layers := layers_of(file):
        return [layers["projector"]] if "projector" in layers else []
    # Repositories keep a quantization in several parts in a folder of its own.
    is_below = parse_quantization(file.name).lower() in file.parent.name.lower()
    folders = [file.parent, file.parent.parent] if is_below else [file.parent]
    beside = {path.name: path for folder in folders for path in folder.glob(f"*{GGUF}")}
    return [beside[name] for name in choose_projectors(file.name, beside)]


def choose_projectors(model: str, files: Collection[str]) -> list[str]:
    """Return those of `files` whose names make them a vision encoder of the file `model`, the best
    first. One that names no model counts only if all models among `files` are the same."""
    models = {model_stem(file) for file in files if is_model(file)}
    stems = {model_stem(model), ""} if len(models) <= 1 else {model_stem(model)}
    fitting = (file for file in files if is_projector(file) and model_stem(file) in stems)
    # F16 comes first.
    return sorted(fitting, key=lambda file: (parse_quantization(file).upper() != "F16", file))


def model_stem(file: str) -> str:
    """Return the part of a file's name that a model's quantizations and projectors have in
    common."""
    name = re.sub(r"mmproj|(-\d+-of-\d+)?\.gguf$", "", Path(file).name.lower())
    if is_quantization(tail := parse_quantization(name)):
        name = name.removesuffix(tail)
    return re.sub(r"[\W_]|model", "", name)


def first_part(file: str) -> str:
    """Return the name of a GGUF file's first part, by that of any part."""
    return re.sub(r"-\d{5}(?=-of-\d{5}\.gguf$)", "-00001", file)


def part_names(file: Path) -> list[Path]:
    """Return the paths of all parts of a GGUF file, by the name of the first."""
    if (first := _FIRST_PART.fullmatch(file.name)) is None:
        return [file]
    begin, end, count = first.groups()
    return [file.with_name(f"{begin}{part:05}{end}") for part in range(1, int(count) + 1)]


def is_model(file: str) -> bool:
    """Return whether a GGUF file is a language model or its first part, by its name."""
    name = file.rpartition("/")[2]
    return name.endswith(GGUF) and name == first_part(name) and not _AUXILIARY_NAME.search(name)


def is_model_file(path: Path) -> bool:
    """Like `is_model`, but by the file's header."""
    if path.name != first_part(path.name):
        return False
    try:
        return not auxiliary_kind(read_header(path))
    except ModelError:
        return is_model(path.name)  # Whoever uses the file says what is wrong with it.


def is_projector(file: str) -> bool:
    return file.endswith(GGUF) and "mmproj" in file.rpartition("/")[2].lower()


class _Layer(msgspec.Struct):
    kind: str = msgspec.field(name="mediaType")
    digest: Annotated[str, msgspec.Meta(pattern=r"\Asha256:[0-9a-f]{64}\Z")]


class _Manifest(msgspec.Struct):
    layers: list[_Layer]


def _read_manifest(file: Path) -> _Manifest:
    if not file.is_file():
        raise ModelError(f"{file} is not a file")
    try:
        return msgspec.convert(read_json(file), _Manifest)
    except msgspec.ValidationError as error:
        raise ModelError(f"{file} is not an Ollama manifest: {error}") from error


def _read(program: str, path: Path) -> LocalModel:
    """Describe a directory or a file. Raises `ModelError` and `OSError` if it is no whole model."""
    name = full_name(str(path))
    source = str(path)
    if path.is_dir():
        if not indexed_files(path) <= {file.name for file in path.glob(_WEIGHTS)}:
            raise ModelError(f"{path} is incomplete")
        size = sum(file.stat().st_size for file in path.glob(_WEIGHTS))
        bits = (ModelConfig.read(path).quantization or {}).get("bits")
        kind = f"safetensors, {bits} bits" if isinstance(bits, int) else "safetensors"
        source = name if program == HUB else source
        return LocalModel(name, source, program, kind, size)
    files = parts_of(gguf_of(path))
    # The names of Ollama's files do not show a quantization.
    kind = parse_quantization(files[0].name) if files[0] == path else ""
    size = sum(file.stat().st_size for file in files)
    return LocalModel(name, source, program, f"GGUF {kind}".strip(), size)


def _paths() -> Iterator[tuple[str, Path]]:
    """Yield the directories and files that may be models, each with the program that has it."""
    from huggingface_hub.constants import HF_HUB_CACHE

    for root in _readable(Path(HF_HUB_CACHE)):
        for snapshot in sorted(root.glob("models--*/snapshots/*"), key=_newest_first):
            yield from ((HUB, path) for path in _in_directory(snapshot))
    for root in _roots("OLLAMA_MODELS", ".ollama/models", "/usr/share/ollama/.ollama/models"):
        yield from (("Ollama", path) for path in root.glob("manifests/*/*/*/*"))
    for root in _lm_studio_roots():
        for directory in root.glob("*/*/"):
            yield from (("LM Studio", path) for path in _in_directory(directory))
    for root in _roots("LLAMA_CACHE", ".cache/llama.cpp", "Library/Caches/llama.cpp"):
        yield from (("llama.cpp", path) for path in _in_directory(root))


def _lm_studio_roots() -> list[Path]:
    """Return the folders that LM Studio's settings name, and its usual ones. A file says where its
    own directory is."""
    homes = [Path.home() / ".lmstudio", Path.home() / ".cache/lm-studio"]
    roots = []
    # Without the pointer or the settings, or with damaged ones, the usual places remain.
    with suppress(OSError, ValueError):
        homes.insert(0, Path((Path.home() / ".lmstudio-home-pointer").read_text().strip()))
    for home in homes:
        with suppress(ModelError, OSError):
            folder = read_json(home / "settings.json").get("downloadsFolder")
            if isinstance(folder, str):
                roots.append(Path(os.path.expanduser(folder)))
        roots.append(home / "models")
    existing = (root for root in roots if root.is_absolute() and os.path.isdir(root))
    return list({os.path.realpath(root): root for root in existing}.values())


def _roots(variable: str, *usual: str) -> list[Path]:
    """Return where a program keeps its models: the variable's value, else the default paths."""
    if chosen := os.environ.get(variable):
        return _readable(Path(chosen))
    return _readable(*(Path.home() / path for path in usual))


def _readable(*paths: Path) -> list[Path]:
    """Leave out unreadable directories, such as those of the user `ollama`."""
    directories = []
    for path in paths:
        with suppress(PermissionError):
            if path.is_dir():
                directories.append(path)
    return directories


def _newest_first(path: Path) -> float:
    return -path.stat().st_mtime


def _in_directory(directory: Path) -> Iterator[Path]:
    if (directory / "config.json").is_file() and any(directory.glob(_WEIGHTS)):
        yield directory
    yield from (file for file in sorted(directory.rglob(f"*{GGUF}")) if is_model_file(file))
