"""Finds Ollama's models on this machine, and reads them without hashing their weights.

Everything here blocks, and raises `ModelError` and `OSError`.
"""

import hashlib
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pxd.cluster.aliases import OllamaOrigin
from pxd.cluster.model_names import full_name
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.models.config import read_json_bytes
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import DRAFT_FILE, MMPROJ
from pxd.store.core.manifest import OLLAMA_PREFIX, Manifest
from pxd.store.disk.disk import summarize
from pxd.store.disk.model_directory import generate_files
from pxd.store.importers.local import list_files, write_directory
from pxd.store.importers.local_models import find_ollama_manifests
from pxd.store.importers.ollama_store import read_layers

GENERATION_CONFIG = "generation_config.json"


class OllamaModel(NamedTuple):
    name: str
    manifest: Path
    weights: Path


def list_ollama_models() -> list[OllamaModel]:
    """List the models that are in GGUF, the first of each name."""
    by_name: dict[str, OllamaModel] = {}
    for path in find_ollama_manifests():
        with suppress(ModelError, OSError):  # It is incomplete, or in another format.
            name = full_name(str(path))
            by_name.setdefault(name.lower(), OllamaModel(name, path, read_layers(path)["model"]))
    return list(by_name.values())


def summarize_model(manifest: Path) -> ModelOnDisk:
    """Return what lists would show of a model if it were pulled."""
    with tempfile.TemporaryDirectory(prefix="pxd-") as directory:
        write_directory(manifest, Path(directory))
        return summarize(Path(directory), revision="")


def read_origin(manifest: Path, node: str) -> OllamaOrigin:
    """Read what a model needs to be a variant of another with the same weights."""
    digest = read_digest(manifest)  # First, so that an edit meanwhile is noticed later.
    files = list_files(manifest)
    blobs = (path for name, path in files.items() if name == MMPROJ or name.startswith("model"))
    return OllamaOrigin(
        generation_config=generate_files(manifest, files)[GENERATION_CONFIG],
        weights=_identify(blob.name.removeprefix("sha256-") for blob in blobs),
        manifest=str(manifest),
        digest=digest,
        node=node,
    )


def read_digest(manifest: Path) -> str:
    return hashlib.sha256(read_json_bytes(manifest)).hexdigest()


def get_pulled_digest(manifest: Manifest) -> str:
    """Return what `read_digest` gave when a model was pulled; empty unless it is from Ollama."""
    name = f"{OLLAMA_PREFIX}manifest"
    return next((file.sha256 for file in manifest.files if file.name == name), "")


def identify_weights(manifest: Manifest) -> str:
    """Return the `OllamaOrigin.weights` of the variants that can share a model."""
    weights = (file for file in manifest.files if file.is_weights and file.name != DRAFT_FILE)
    return _identify(file.sha256 for file in weights)


def _identify(digests: Iterable[str]) -> str:
    return hashlib.sha256(" ".join(sorted(digests)).encode()).hexdigest()
