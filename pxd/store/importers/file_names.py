"""Finds the files that make up a GGUF model, by their naming conventions.

- A large model is split into parts: NAME-00001-of-00003.gguf and so on.
- Its projector, or vision encoder, is a separate file with "mmproj" in its name.
- Its draft file has its name, after "mtp-", "dflash-" or "dspark-".
- Ollama names files by digest instead, and lists them as the "layers" of a JSON manifest.
"""

import os
import re
from collections.abc import Collection
from pathlib import Path

from pxd.cluster.model_names import is_quantization, parse_quantization
from pxd.models.containment import check_file
from pxd.models.errors import ModelError
from pxd.models.formats.gguf import read_header
from pxd.models.gguf.directory import auxiliary_kind
from pxd.settings import GGUF
from pxd.store.importers import ollama_store

_FIRST_PART = re.compile(r"(.+-)00001(-of-(\d{5})\.gguf)")
"""The first file of a model in several parts."""
_AUXILIARY_NAME = re.compile(r"(?i:mmproj)|imatrix|(mtp|dflash|dspark|eagle3)-")


def resolve_gguf_path(file: Path) -> Path:
    """Return a GGUF file, or the one that a manifest of Ollama names. Raises `ModelError`."""
    return read_ollama_layers(file).get("model", file)


def read_ollama_layers(file: Path) -> dict[str, Path]:
    """Return the files that a manifest of Ollama names, by their kinds; none for a GGUF file.
    Raises `ModelError`."""
    return {} if file.suffix == GGUF else ollama_store.read_layers(file)


def find_gguf_parts(file: Path) -> list[Path]:
    """Return all parts of a GGUF model, given the first. Raises `ModelError`.

    The user has named `file`, so it may be a link to anywhere. The other parts must stay in the
    folder of `file` or of its target, or a link among them could expose any file of this machine.
    """
    parts = all_part_paths(file)
    target_folder = Path(os.path.realpath(file)).parent
    for part in parts:
        target = Path(os.path.realpath(part))
        is_blob = target.parent == target_folder and re.fullmatch("[0-9a-f]{64}", target.name)
        in_target_folder = target == target_folder / part.name or part == file or is_blob
        check_file(part, target_folder if in_target_folder else file.parent)
    return parts


def find_projectors(file: Path) -> list[Path]:
    """Return the files that may be the vision encoder of a GGUF file or of Ollama's manifest, the
    best first. Raises `ModelError`."""
    if layers := read_ollama_layers(file):
        return [layers["projector"]] if "projector" in layers else []
    beside = {path.name: path for path in _glob_beside(file, f"*{GGUF}")}
    return [beside[name] for name in choose_projectors(file.name, beside)]


def find_draft_files(file: Path) -> list[Path]:
    """Return the files that are named as drafters of a GGUF file. MTP heads come first, as they
    work in any split."""
    patterns = ("mtp-*", "MTP/mtp-*", "dspark-*", "dflash-*")
    return [
        path
        for pattern in patterns
        for path in _glob_beside(file, pattern + GGUF)
        if model_stem(re.sub(r"^\w+-|-shared", "", path.name)) == model_stem(file.name)
    ]


def _glob_beside(file: Path, pattern: str) -> list[Path]:
    # A split model is often in a folder such as Q4_K_M/, and its other files one level above.
    in_quantization_folder = parse_quantization(file.name).lower() in file.parent.name.lower()
    folders = [file.parent, file.parent.parent] if in_quantization_folder else [file.parent]
    return [path for folder in folders for path in sorted(folder.glob(pattern))]


def choose_projectors(model: str, files: Collection[str]) -> list[str]:
    """Return those of `files` whose names make them a vision encoder of the file `model`, the best
    first.

    A generic name such as mmproj-F16.gguf has the stem "". It counts only if `files` has no second
    model that it could belong to.
    """
    models = {model_stem(file) for file in files if is_model_name(file)}
    stems = {model_stem(model), ""} if len(models) <= 1 else {model_stem(model)}
    fitting = (file for file in files if is_projector_name(file) and model_stem(file) in stems)
    # F16 comes first.
    return sorted(fitting, key=lambda file: (parse_quantization(file).upper() != "F16", file))


def model_stem(file: str) -> str:
    """Return the part of a file's name that a model's quantizations and projectors have in
    common: "gemma34b" for both gemma-3-4b-Q4_K_M.gguf and mmproj-gemma-3-4b-F16.gguf."""
    name = re.sub(r"mmproj|(-\d+-of-\d+)?\.gguf$", "", Path(file).name.lower())
    if is_quantization(tail := parse_quantization(name)):
        name = name.removesuffix(tail)
    return re.sub(r"[\W_]|model", "", name)


def first_part_name(file: str) -> str:
    """Return the name of a GGUF file's first part, by that of any part."""
    return re.sub(r"-\d{5}(?=-of-\d{5}\.gguf$)", "-00001", file)


def all_part_paths(file: Path) -> list[Path]:
    """Return the paths of all parts of a GGUF file, by the name of the first."""
    if (first := _FIRST_PART.fullmatch(file.name)) is None:
        return [file]
    begin, end, count = first.groups()
    return [file.with_name(f"{begin}{part:05}{end}") for part in range(1, int(count) + 1)]


def is_model_name(file: str) -> bool:
    """Return whether a GGUF file is a language model or its first part, by its name."""
    name = file.rpartition("/")[2]
    return (
        name.endswith(GGUF) and name == first_part_name(name) and not _AUXILIARY_NAME.search(name)
    )


def is_model_file(path: Path) -> bool:
    """Like `is_model_name`, but by the file's header."""
    if path.name != first_part_name(path.name):
        return False
    try:
        return not auxiliary_kind(read_header(path))
    except ModelError:
        return is_model_name(path.name)  # Whoever uses the file says what is wrong with it.


def is_projector_name(file: str) -> bool:
    return file.endswith(GGUF) and "mmproj" in file.rpartition("/")[2].lower()
