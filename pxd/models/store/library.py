"""Finds models on this machine. Everything here blocks.

A model has a name in the cluster, and one or more sources: paths or hub ids. Three values tell its
versions apart. As an argument, an empty one matches any version.

- `fingerprint` identifies the configuration and the weights.
- `files_digest` also covers the tokenizer and the other small files.
- `commit` is a commit on the hub.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pxd.cluster.model_names import gguf_commit, is_gguf_source, split_adapter
from pxd.cluster.model_spec import Revision
from pxd.models.describe import ModelFiles, describe_files, snapshot_commit
from pxd.models.errors import ModelError
from pxd.models.gguf.file_names import find_gguf_parts, find_projectors, resolve_gguf_path
from pxd.models.gguf.linked_directory import ensure_linked_directory
from pxd.models.hub import hugging_face
from pxd.models.hub.hub_cache import delete_downloads, list_cached_files, repository_directory
from pxd.models.hub.running_downloads import cancel_downloads
from pxd.models.store.disk_usage import freeable_bytes, walk_files
from pxd.models.store.files_digest import digest_files
from pxd.models.store.integrity import find_damaged_metadata
from pxd.models.store.manifest import TOKENIZER_PATTERNS, metadata_files, read_label
from pxd.models.store.model_store import ModelStore

CANCEL_TIMEOUT_S = 5.0


class FilesOnDisk(NamedTuple):
    """The files of a model that pxd put on this machine, and those that came from elsewhere."""

    managed: set[Path]
    external: set[Path]


class RemovalResult(NamedTuple):
    """The bytes that removing a model has freed, and where external files remain."""

    freed: int
    left: list[str]


class ModelLibrary:
    """Finds models in the user's directories, in the Hugging Face cache, and under `root`, which
    holds those from other nodes and GGUF downloads."""

    def __init__(
        self,
        root: Path,
        sources: Callable[[str], tuple[str, ...]] = lambda name: (name,),
        on_damage: Callable[[str, str], None] = lambda _name, _reason: None,
    ) -> None:
        """`sources` lists the directories and hub ids that the user gave for a model's name:
        this node's own first, if it has one, and the cluster's last.
        `on_damage` gets a model's name and what is damaged about its files, from any thread."""
        self._on_damage = on_damage
        self._damage: dict[str, str] = {}
        self._sources = sources
        self.store = ModelStore(root / "models")
        self.digests_dir = root / "digests"
        self.checks_dir = root / "checks"
        self._linked_root = root / "gguf"
        """Holds the generated directories that link to the user's GGUF files."""

    def clean_up(self) -> None:
        """Delete what an earlier run has left and is not needed. Call this before anything else."""
        self.store.discard_unfinished()
        shutil.rmtree(self._linked_root, ignore_errors=True)

    def find(
        self, name: str, fingerprint: str = "", commit: str = "", files_digest: str = ""
    ) -> Path | None:
        """Return a directory with at least the model's configuration, tokenizer and layout. A
        fingerprint or files digest must match. Among the hub's commits, `commit` is preferred."""
        for directory in self._candidates(name, fingerprint, commit, files_digest):
            if (
                self._check_metadata(name, directory)
                and _describe_if_matching(directory, fingerprint) is not None
                and _has_tokenizer(directory)
                and (not files_digest or digest_files(directory) == files_digest)
            ):
                return directory
        return None

    def find_preferring(self, name: str, revision: Revision) -> Path | None:
        """Return a directory with that revision or, if there is none, with any."""
        directory = None
        if revision.files_digest:
            directory = self.find(
                name, revision.fingerprint, revision.commit, revision.files_digest
            )
        return directory or self.find(name)

    def identify(self, name: str, directory: Path) -> Revision:
        """Return the revision of a model in `directory`. Raises `ModelError`."""
        fingerprint = describe_files(directory).fingerprint
        return Revision(fingerprint, self.hub_commit(name, directory), digest_files(directory))

    def find_user_directory(self, name: str) -> Path | None:
        """Return the directory where the user keeps the model here; None for the demo and for hub
        models."""
        directory = self.find_outside_store(name) if name != hugging_face.DEMO else None
        if directory is None or snapshot_commit(directory) or self.hub_commit(name, directory):
            return None
        return directory

    def link_gguf(self, source: str) -> Path | None:
        """Return the directory for a GGUF file here, or for Ollama's manifest of one; None for any
        other source. Raises `ModelError`."""
        is_file = os.path.isabs(source) and os.path.isfile(source)
        return ensure_linked_directory(Path(source), self._linked_root) if is_file else None

    def find_layers(
        self,
        name: str,
        fingerprint: str,
        start: int,
        end: int | None,
        commit: str = "",
        vision: bool = False,
    ) -> Path | None:
        """Return a directory with all that a stage needs; see `ModelFiles.tensors_for`."""
        for directory in self._candidates(name, fingerprint, commit):
            model_files = _describe_if_matching(directory, fingerprint)
            if (
                self._check_metadata(name, directory)
                and model_files is not None
                and model_files.has_data(model_files.tensors_for(start, end, vision=vision))
            ):
                return directory
        return None

    def _check_metadata(self, name: str, directory: Path) -> bool:
        """Return whether the small files and headers are intact, and report any damage."""
        if files := find_damaged_metadata(directory):
            self.report_damage(name, ", ".join(files))
        return not files

    def report_damage(self, name: str, what: str) -> None:
        """Note that `what`, a part of a model's files, differs from its digest."""
        self._damage[name] = f"{what} did not match its digest on this node's disk"
        self._on_damage(name, self._damage[name])

    def clear_damage(self, name: str) -> None:
        """Forget the damage that `report_damage` has recorded."""
        self._damage.pop(name, None)

    def repair_advice(self, name: str) -> str:
        """Return a prefix for the error of a failed fetch, about known damage and its repair."""
        copy = self.store.find(name)
        label = read_label(copy) if copy else None
        clauses = [self._damage.get(name, "")]
        # The hub cannot supply a model that was merged locally.
        if label is not None and label.has_merged_adapter:
            clauses.append(
                f"to recreate this copy: `pxd stop {name}`, `pxd rm {name}`, and `pxd pull` as "
                "before"
            )
        return "".join(f"{clause}; " for clause in clauses if clause)

    def _candidates(
        self, name: str, fingerprint: str, commit: str, files_digest: str = ""
    ) -> Iterator[Path]:
        """Yield directories that may hold the model: those of its sources first, then pxd's own
        copy."""
        sources = self._sources(name)
        for source in sources:
            # Try the wanted commit, then the cache's default.
            for wanted in dict.fromkeys((commit, "")):
                if (path := self._local_directory(source, wanted)) is not None:
                    yield path
        if (stored_copy := self.store.find(name, fingerprint, files_digest)) is not None:
            yield stored_copy

    def find_outside_store(self, name: str) -> Path | None:
        """Return where a model's files are, except for copies from other nodes."""
        for source in self._sources(name):
            if directory := self._local_directory(source):
                return directory
        return None

    def list_files(self, name: str) -> FilesOnDisk:
        """Return all that a model takes on this machine: copies of any revision, finished or not,
        downloads, and the user's files. Raises `OSError`."""
        copies = [*self.store.directories(name), self.store.staging_directory(name)]
        files = FilesOnDisk({path for copy in copies for path in walk_files(copy)}, set())
        for source in self._sources_without_base(name):
            downloaded, others = list_cached_files(source)
            files.managed.update(downloaded)
            is_in_hub_cache = bool(downloaded or others)
            files.external.update(others if is_in_hub_cache else _list_user_files(source))
        return files

    def _sources_without_base(self, name: str) -> list[str]:
        """Return a model's sources. With an adapter, that is only the adapter, because the base is
        a separate model."""
        sources = []
        for source in self._sources(name):
            _, adapter = split_adapter(source)
            sources.append(adapter or source)
        return sources

    def remove(self, name: str) -> RemovalResult:
        """Delete all that pxd has fetched, downloaded or made of a model. Raises `OSError`."""
        sources = self._sources_without_base(name)
        for source in sources:
            cancel_downloads(hugging_face.hub_gguf_source(source) or source, CANCEL_TIMEOUT_S)
        freed = freeable_bytes(self.list_files(name).managed)
        self.store.remove(name)
        for source in sources:
            delete_downloads(source)
        left = [
            str(repository_directory(source)) if hugging_face.is_hub_id(source) else source
            for source in sources
            if list_cached_files(source).others or _list_user_files(source)
        ]
        return RemovalResult(freed, left)

    def choose_source(self, name: str) -> str:
        """Return where to fetch a model that is on no other node."""
        sources = self._sources(name)
        for source in sources:
            if hugging_face.is_hub_id(source) or self._local_directory(source):
                return source
        # What is left is a GGUF file on the hub, or a path that is not usable here.
        own_source, cluster_source = sources[0], sources[-1]
        return own_source if is_gguf_source(own_source) else cluster_source

    def hub_commit(self, name: str, directory: Path) -> str:
        """Return the hub's commit for what is in `directory`, if known."""
        if label := read_label(directory):
            return label.revision
        is_linked_gguf = directory.parent == self._linked_root
        if is_linked_gguf:
            for source in self._sources(name):
                if self._local_directory(source) == directory:
                    return gguf_commit(source)
            return ""
        from_hub = any(map(hugging_face.is_hub_id, self._sources(name)))
        return snapshot_commit(directory) if from_hub else ""

    def _local_directory(self, source: str, commit: str = "") -> Path | None:
        """Return a source's directory on this machine, if it has a usable one. Downloads
        nothing."""
        try:
            return self.link_gguf(source) or hugging_face.find_cached_directory(source, commit)
        except ModelError:
            return None


def _list_user_files(source: str) -> list[Path]:
    """Return the files of a model's directory, or the parts of a GGUF file, with links followed."""
    path = Path(source)
    files = []
    if path.is_absolute() and os.path.isdir(path):
        files = [*metadata_files(path), *path.glob("*.safetensors")]
    elif path.is_absolute() and os.path.isfile(path):
        with suppress(ModelError):  # It is no model, so it takes no model's space.
            files = [*find_gguf_parts(resolve_gguf_path(path)), *find_projectors(path)[:1]]
    return [file.resolve() for file in files]


def _has_tokenizer(directory: Path) -> bool:
    """Return False for a snapshot in the hub's cache that lacks a tokenizer: other programs may
    download single files. Any other directory is assumed to have one."""
    return not snapshot_commit(directory) or any(
        any(directory.glob(pattern)) for pattern in TOKENIZER_PATTERNS
    )


def _describe_if_matching(directory: Path, fingerprint: str) -> ModelFiles | None:
    try:
        model_files = describe_files(directory)
    except ModelError:
        return None
    return model_files if fingerprint in ("", model_files.fingerprint) else None
