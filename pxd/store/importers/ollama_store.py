"""Reads the store in which Ollama keeps its models. Blocks.

    blobs/sha256-DIGEST                 weights, the parts of Modelfiles, and newer manifests
    manifests/HOST/OWNER/MODEL/TAG      a JSON manifest, which lists a model's blobs as "layers"
    manifests-v2/HOST/OWNER/MODEL/TAG   the same in newer releases, usually as a link to a blob

A manifest may instead be a list of manifests, one for each of Ollama's engines ("runners"). Only
some of those are downloaded.
"""

import os
import re
from pathlib import Path
from typing import Annotated

import msgspec

from pxd.machine.path_access import explain_unreadable
from pxd.models.config import read_json
from pxd.models.containment import check_file
from pxd.models.errors import ModelError

_LAYER_TYPE_PREFIX = "application/vnd.ollama.image."
_MANIFEST_TYPES = (
    "application/vnd.docker.distribution.manifest.v2+json",
    "application/vnd.ollama.manifest.list.v2+json",
)
_INTERNAL_NAME = re.compile(r"llamacpp/[0-9a-f]{64}|.*/\..*")
"""A MODEL/TAG that only protects blobs from an older Ollama, or a file that is being written."""

_Digest = Annotated[str, msgspec.Meta(pattern=r"\Asha256:[0-9a-f]{64}\Z")]


class _Layer(msgspec.Struct):
    media_type: str = msgspec.field(name="mediaType")
    digest: _Digest
    parent: str = msgspec.field(name="from", default="")


class _Manifest(msgspec.Struct):
    layers: list[_Layer] | None = None


class _ListEntry(_Manifest):
    runner: str = ""
    digest: _Digest | None = None
    """The blob with the manifest, if the entry does not have the `layers` itself."""


class _ManifestOrList(_Manifest):
    manifests: Annotated[tuple[_ListEntry, ...], msgspec.Meta(max_length=16)] = ()


def list_manifests(root: Path) -> list[Path]:
    """Return the manifest of each model in a store. As in Ollama, manifests-v2 takes precedence."""
    # The host is no part of the key, as the two folders have different names for Ollama's own.
    older = sorted(root.glob("manifests/*/*/*/*"))
    newer = sorted(root.glob("manifests-v2/*/*/*/*"))
    replaced = {path.parts[-3:] for path in newer}
    paths = [*newer, *(path for path in older if path.parts[-3:] not in replaced)]
    return [path for path in paths if not _INTERNAL_NAME.fullmatch("/".join(path.parts[-2:]))]


def follow_manifest(source: str) -> str:
    """Return where Ollama now has a manifest that was in its older folder; else `source`."""
    path = Path(source)
    if not path.is_absolute() or path.parts[-5:-4] != ("manifests",):
        return source
    if not os.path.isdir(path.parents[4]):  # It may be another machine's, and closed to us here.
        return source
    namesakes = [
        other for other in list_manifests(path.parents[4]) if other.parts[-3:] == path.parts[-3:]
    ]
    has_moved = bool(namesakes) and namesakes[0].parts[-5] == "manifests-v2"
    return str(namesakes[0]) if has_moved else source


def read_layers(file: Path) -> dict[str, Path]:
    """Return the files of a manifest's GGUF model, by their kinds. Raises `ModelError`."""
    manifest = _read_manifest(file)
    if len(file.parents) < 5:
        raise ModelError(f"{file} names no GGUF file")
    blobs = file.parents[4] / "blobs"
    if manifest.manifests:
        layers = _choose_from_list(manifest.manifests, blobs)
    else:
        layers = _find_layers(manifest, blobs)
    if "model" not in layers:
        raise ModelError(f"{file} names no GGUF file that Ollama has downloaded")
    return layers


def read_parent(file: Path) -> str:
    """Return the model from which a manifest's weights were inherited; empty if it names none."""
    layers = _read_manifest(file).layers or ()
    return next((each.parent for each in layers if each.media_type.endswith(".model")), "")


def _choose_from_list(entries: tuple[_ListEntry, ...], blobs: Path) -> dict[str, Path]:
    """Return the layers of the best entry whose GGUF model is complete; none if there is none."""
    # The files for Ollama's other GGUF runner, "ggml", may differ from what llama.cpp reads.
    for entry in sorted(entries, key=lambda entry: entry.runner != "llamacpp"):
        manifest: _Manifest = entry
        if entry.digest and not entry.layers:
            blob = _find_blob(entry.digest, blobs)
            if not os.path.exists(blob):
                continue
            manifest = _read_manifest(blob)
        layers = _find_layers(manifest, blobs)
        if "model" in layers and all(map(os.path.exists, layers.values())):
            return layers
    return {}


def _find_layers(manifest: _Manifest, blobs: Path) -> dict[str, Path]:
    # A manifest lists other manifests as layers only so that an older Ollama does not delete them.
    return {
        layer.media_type.removeprefix(_LAYER_TYPE_PREFIX): _find_blob(layer.digest, blobs)
        for layer in manifest.layers or ()
        if layer.media_type not in _MANIFEST_TYPES
    }


def _find_blob(digest: str, blobs: Path) -> Path:
    blob = blobs / digest.replace(":", "-")
    check_file(blob, blobs)
    return blob


def _read_manifest(file: Path) -> _ManifestOrList:
    if not os.path.isfile(file):
        raise ModelError(explain_unreadable(file) or f"{file} is not a file")
    try:
        return msgspec.convert(read_json(file), _ManifestOrList)
    except msgspec.ValidationError as error:
        raise ModelError(f"{file} is not an Ollama manifest: {error}") from error
