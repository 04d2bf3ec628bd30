"""Finds Ollama's models on this machine, and reads them without hashing their weights.

Everything here blocks, and raises `ModelError` and `OSError`.
"""

import hashlib
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pxd.cluster.aliases import OllamaOrigin
from pxd.cluster.model_names import full_name, normalize_model_name
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.models.config import ModelConfig, read_json_bytes, read_text
from pxd.models.errors import ModelError
from pxd.models.gguf.modelfile import list_template_words
from pxd.models.variant_config import read_origin_config
from pxd.store.core.manifest import OLLAMA_PREFIX, Manifest
from pxd.store.disk.disk import summarize
from pxd.store.disk.model_directory import generate_files
from pxd.store.importers.local import list_files, write_directory
from pxd.store.importers.local_models import find_ollama_manifests
from pxd.store.importers.ollama_store import read_layers, read_parent

GENERATION_CONFIG = "generation_config.json"
MAX_ANCESTORS = 8


class OllamaModel(NamedTuple):
    name: str
    manifest: Path
    weights: Path


def list_ollama_models(only: str = "") -> list[OllamaModel]:
    """List the models that are in GGUF, the first of each name, or `only` the one of that name."""
    wanted = normalize_model_name(only).lower()
    by_name: dict[str, OllamaModel] = {}
    for path in find_ollama_manifests():
        name = full_name(str(path))
        if only and name.lower() != wanted:
            continue
        with suppress(ModelError, OSError):  # It is incomplete, or in another format.
            by_name.setdefault(name.lower(), OllamaModel(name, path, read_layers(path)["model"]))
    return list(by_name.values())


def find_ollama_model(name: str) -> OllamaModel | None:
    return next(iter(list_ollama_models(name)), None) if name else None


def summarize_model(manifest: Path) -> ModelOnDisk:
    """Return what lists would show of a model if it were pulled."""
    with tempfile.TemporaryDirectory(prefix="pxd-") as directory:
        write_directory(manifest, Path(directory))
        return summarize(Path(directory), revision="")


def read_defaults(manifest: Path) -> ModelConfig:
    """Read a model's defaults for requests."""
    texts = generate_files(manifest, list_files(manifest))
    return read_origin_config(OllamaOrigin(generation_config=texts[GENERATION_CONFIG]))


def has_edited_template(manifest: Path) -> bool:
    """Whether a model's template has words that a model from which it was made lacks.

    Ollama notes with the weights which model they came from. Publishers make their models in the
    same way, so that proves an edit only while the original is here to compare.
    """
    layers = read_layers(manifest)
    for _ in range(MAX_ANCESTORS if "template" in layers else 0):
        if (parent := find_ollama_model(read_parent(manifest))) is None:
            break
        manifest = parent.manifest
        original = read_layers(manifest).get("template")
        if original and parent.weights == layers["model"]:
            words = list_template_words(read_text(layers["template"]))
            if words - list_template_words(read_text(original)):
                return True
    return False


def read_digest(manifest: Path) -> str:
    return hashlib.sha256(read_json_bytes(manifest)).hexdigest()


def get_pulled_digest(manifest: Manifest) -> str:
    """Return what `read_digest` gave when a model was pulled; empty unless it is from Ollama."""
    name = f"{OLLAMA_PREFIX}manifest"
    return next((file.sha256 for file in manifest.files if file.name == name), "")
