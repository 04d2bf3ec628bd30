"""Keeps the store's directory.

manifests/REVISION.json   a `Copy`: the list of files. It is written before any of them.
blobs/SHA256*             see `blob.py`; the only weights that pxd writes or deletes
views/REVISION/           see `model_directory.py`
scratch/pxd-import-*/     deleted at each start
"""

import logging
import re
import threading
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from pxd.atomic_write import write_atomically
from pxd.bounds import DECODE_ERRORS, MAX_COUNT
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.machine import own_files
from pxd.models.describe import INCOMPLETE_TENSORS, describe_files
from pxd.models.encoders import read_input_limit
from pxd.models.errors import ChecksumError, ModelError
from pxd.settings import DataFiles
from pxd.store.core.chunks import Chunks, runs_of
from pxd.store.core.manifest import COPIED_LINEAGE, Copy, File, Manifest
from pxd.store.core.wants import Holdings, Priority
from pxd.store.disk import model_directory, space, writes
from pxd.store.disk.blob import Blob
from pxd.store.disk.capabilities import read_capabilities
from pxd.store.disk.details import read_details
from pxd.store.disk.hashing import FileHasher, HashedFile
from pxd.store.disk.model_directory import ModelDirectory

log = logging.getLogger(__name__)

SCRATCH_PREFIX = "pxd-import-"


class Imported(NamedTuple):
    """A model as an importer has found it. Mappings are by SHA-256."""

    manifest: Manifest
    heads: Mapping[str, bytes]
    """The chunks of metadata that it has read."""
    local: Mapping[str, HashedFile]
    """The weights that are on this machine."""


class Disk:
    """Methods that change something raise `OSError`, and only one thread at a time may call them.
    Others may read the attributes meanwhile, so these are replaced rather than changed.

    `refresh` and `fill` are the exceptions: any thread may call them. No other method touches a
    borrowed file, whose disk may hang.
    """

    def __init__(self, root: Path, files: DataFiles | None = None) -> None:
        """With a node's `files`, it tells what that node has stored from what users have copied."""
        self._own_list = files.own_revisions if files else None
        self._own_revisions = _read_own_revisions(files) if files else None
        self.root = root.resolve()
        self.scratch = self.root / "scratch"
        self.hasher = FileHasher()
        self.copies: dict[str, Copy] = {}
        self.blobs: dict[str, Blob] = {}
        self.directories: dict[str, ModelDirectory] = {}
        self.directory_errors: dict[str, str] = {}
        """Why a revision has no model directory, although its metadata is here."""
        self.without_draft: set[tuple[str, Priority]] = set()
        self._directory_inputs: dict[str, tuple[object, object]] = {}
        self._indexed: dict[str, list[int]] = {}
        """The revisions whose model directory is only an index so far, with the chunks that they
        had."""
        self._build_locks: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)
        self._directories_lock = threading.Lock()

    def load(self) -> None:
        """Read what an earlier run has stored. This changes no file of the store."""
        own = self._own_revisions
        if own is None:
            own = {path.stem for path in self._list_unread()}
        self._note_own(own)
        for path in sorted(self._list_unread(), key=lambda path: path.lstat().st_mtime_ns):
            try:
                copy = msgspec.json.decode(path.read_bytes(), type=Copy)
                if copy.manifest.revision != path.stem:
                    raise ModelError("it does not match its digest")
                if any(re.search(r"^/|\.\./", file.name) for file in copy.manifest.files):
                    raise ModelError("it names a file outside the store")
                if path.stem not in own and copy.name:
                    copy = replace(copy, lineage=COPIED_LINEAGE, models={})
                self._register(copy)
                if directory := model_directory.read_index(self.directory_path(path.stem)):
                    self._set_directory(path.stem, directory, "")
                    self._indexed[path.stem] = [blob.present for blob in self.blobs_of(path.stem)]
            except (ModelError, OSError, *DECODE_ERRORS) as error:
                log.warning("%s is not used: %s", path, error)

    def _list_unread(self) -> list[Path]:
        return [path for path in self.root.glob("manifests/*.json") if path.stem not in self.copies]

    def _note_own(self, revisions: set[str]) -> None:
        if self._own_list and (revisions != self._own_revisions or not self._own_list.exists()):
            with suppress(OSError):  # On a full disk, the worst result is that a model stays.
                write_atomically(self._own_list, "\n".join(sorted(revisions)).encode())
        self._own_revisions = revisions

    def _register(self, copy: Copy) -> None:
        files = (file for file in copy.manifest.files if file.sha256 not in self.blobs)
        blobs = {file.sha256: Blob(self.root / "blobs", file, self.hasher) for file in files}
        self.blobs = self.blobs | blobs
        self.copies = self.copies | {copy.manifest.revision: copy}

    def save(self, copy: Copy) -> None:
        """Store a manifest, or new notes about it. Raises `ModelError` for an invalid one."""
        revision = copy.manifest.revision
        path = self.root / "manifests" / f"{revision}.json"
        if self.copies.get(revision) == copy and path.exists():
            return
        copy.manifest.check()
        sizes = {sha256: blob.file.size for sha256, blob in self.blobs.items()}
        for file in copy.manifest.files:
            if sizes.setdefault(file.sha256, file.size) != file.size:
                raise ModelError(f"{file.name} has the SHA-256 of a file of another size")
        self.make_directories()
        self._note_own((self._own_revisions or set()) | {revision})
        writes.replace_file(path, msgspec.json.encode(copy))
        self._register(copy)

    def _require_disk(self) -> None:
        """Raise `OSError` if the disk is unplugged, rather than write below its mount point."""
        (self.root / "manifests").stat()

    def make_directories(self) -> None:
        self._require_disk()
        for directory in (self.root / "blobs", self.scratch):
            directory.mkdir(exist_ok=True)

    def open_scratch(self) -> TemporaryDirectory[str]:
        return TemporaryDirectory(None, SCRATCH_PREFIX, self.scratch, ignore_cleanup_errors=True)

    def add(self, imported: Imported, local_source: str = "") -> None:
        """Store the manifest that an importer has made. `fill` stores the rest."""
        manifest = imported.manifest
        copy = self.copies.get(manifest.revision, Copy(manifest))
        hubs = {file.sha256: file.hub for file in copy.manifest.files}
        files = tuple(replace(file, hub=file.hub or hubs[file.sha256]) for file in manifest.files)
        manifest = replace(manifest, files=files)
        self.save(replace(copy, manifest=manifest, local_source=local_source or copy.local_source))

    def fill(self, imported: Imported) -> None:
        """Store what an importer has read. Temporary files are moved; others are borrowed."""
        for file in imported.manifest.files:
            blob = self.blobs[file.sha256]
            blob.refresh()
            hashed = imported.local.get(file.sha256)
            if hashed and str(hashed.path).startswith(str(self.scratch / SCRATCH_PREFIX)):
                blob.move_in(hashed)
            elif hashed:
                blob.borrow(hashed)
            elif file.header_chunks & ~blob.present:
                try:
                    _write_head(blob, imported.heads[file.sha256])
                except ChecksumError:
                    if not imported.manifest.draft[file.sha256]:  # `Sync` tries that again.
                        raise

    def blobs_of(self, revision: str) -> list[Blob]:
        blobs = self.blobs
        copy = self.copies.get(revision)
        digests = dict.fromkeys(file.sha256 for file in copy.manifest.files) if copy else {}
        return [blobs[sha256] for sha256 in digests if sha256 in blobs]

    def required_blobs(self, revision: str) -> list[Blob]:
        """Return all but the draft file."""
        draft = copy.manifest.draft if (copy := self.copies.get(revision)) else Chunks()
        return [blob for blob in self.blobs_of(revision) if not draft[blob.file.sha256]]

    def holdings(self) -> Holdings:
        blobs = self.blobs.items()
        return Holdings(
            self.copies,
            {revision: directory.layout for revision, directory in self.directories.items()},
            Chunks({sha256: blob.present for sha256, blob in blobs}),
            Chunks({sha256: blob.own_chunks for sha256, blob in blobs}),
            Chunks({sha256: blob.present for sha256, blob in blobs if blob.is_borrowed}),
            Chunks({sha256: blob.lost for sha256, blob in blobs}),
            self.without_draft,
        )

    def is_building(self, revision: str) -> bool:
        return self._build_locks[revision].locked()

    def wait_until_built(self, revision: str) -> None:
        with self._build_locks[revision]:
            pass

    def is_stalled(self, revision: str) -> bool:
        return any(blob.is_stalled for blob in self.blobs_of(revision))

    def refresh(self, revision: str, *, to_open: bool = False) -> None:
        """Notice changes to a revision's files, and bring its model directory up to date. While
        they are unchanged, an index will do, except `to_open` them."""
        for blob in self.blobs_of(revision):
            blob.refresh()
        with self._build_locks[revision]:
            present = [blob.present for blob in self.blobs_of(revision)]
            if self._indexed.get(revision) == present and not to_open:
                return
            self._indexed.pop(revision, None)
            if copy := self.copies.get(revision):
                self._update_directory(copy.manifest)

    def _update_directory(self, manifest: Manifest) -> None:
        revision = manifest.revision
        blobs = self.blobs_of(revision)
        present = Chunks({blob.file.sha256: blob.present for blob in blobs})
        refuted = {blob.file.sha256: blob.present for blob in blobs if blob.proof == "refuted"}
        present -= manifest.draft & Chunks(refuted)
        headers = [(blob.path, blob.num_faults) for blob in blobs]
        old_headers, old_present = self._directory_inputs.get(revision, (None, None))
        directory = self.directories.get(revision)
        error = ""
        try:
            if not manifest.required_metadata <= present:
                directory = None
            elif directory is None or headers != old_headers or not directory.path.is_dir():
                directory = self._build_directory(manifest, present)
            elif present.masks != old_present:
                model_directory.note_incomplete_tensors(directory.path, manifest, present)
        except Exception as failure:
            # A start may read all models, so one of them could keep the node from ever running.
            if not isinstance(failure, ModelError | OSError) and not self.directory_errors.get(
                revision
            ):
                log.exception("cannot read %s; this is a bug in pxd", revision)
            directory = None
            error = str(failure) or type(failure).__name__
        self._directory_inputs[revision] = headers, present.masks
        self._set_directory(revision, directory, error)

    def _set_directory(self, revision: str, directory: ModelDirectory | None, error: str) -> None:
        with self._directories_lock:
            self.directory_errors = self.directory_errors | {revision: error}
            others = {key: other for key, other in self.directories.items() if key != revision}
            self.directories = others | {revision: directory} if directory else others

    def _build_directory(self, manifest: Manifest, present: Chunks) -> ModelDirectory:
        self._require_disk()
        path = self.directory_path(manifest.revision)
        files = {file.name: self.blobs[file.sha256].path for file in manifest.files if file.size}
        texts = {file.name: "" for file in manifest.files if not file.size}
        texts |= model_directory.generate_files(Path(describe_origin(manifest.files[0])), files)
        model_directory.write_links(path, files, texts)
        try:
            layout = model_directory.read_layout(path, manifest)
        except ModelError:
            # The list of an earlier run may be what is damaged.
            (path / INCOMPLETE_TENSORS).unlink(missing_ok=True)
            layout = model_directory.read_layout(path, manifest)
        model_directory.note_incomplete_tensors(path, manifest, present)
        directory = ModelDirectory(path, layout, summarize(path, manifest.revision))
        try:
            model_directory.write_index(directory)
        except OSError as error:  # A node with a full disk still serves.
            log.info("%s will be read again at the next start: %s", path, error)
        return directory

    def directory_path(self, revision: str) -> Path:
        return self.root / "views" / revision

    def drop(self, chunks: Chunks) -> None:
        for sha256, mask in chunks.masks.items():
            self.blobs[sha256].drop(mask)

    def delete(self, revision: str) -> int:
        """Delete a revision, but not the files that others share. Return the bytes freed."""
        others = {key: copy for key, copy in self.copies.items() if key != revision}
        shared = {file.sha256 for copy in others.values() for file in copy.manifest.files}
        kept = set(shared)
        for path in self._list_unread():  # It was copied here since the start.
            with suppress(OSError, *DECODE_ERRORS):  # It is no manifest.
                unread = msgspec.json.decode(path.read_bytes(), type=Copy)
                kept.update(file.sha256 for file in unread.manifest.files)
        unshared = [blob for blob in self.blobs_of(revision) if blob.file.sha256 not in kept]
        freed = space.used_bytes(blob.own_path for blob in unshared)
        self._set_directory(revision, None, "")
        model_directory.delete(self.directory_path(revision), self.copies[revision].manifest)
        own_files.delete_trees(self.root / "views", rf"{revision}\.code-[0-9a-f]{{16}}")
        for blob in unshared:
            blob.close()
            for path in blob.own_files:
                writes.delete(path)
        writes.delete(self.root / "manifests" / f"{revision}.json")
        self.copies = others
        self.blobs = {sha256: blob for sha256, blob in self.blobs.items() if sha256 in shared}
        self._directory_inputs.pop(revision, None)
        self._indexed.pop(revision, None)
        self._note_own((self._own_revisions or set()) - {revision})
        return freed

    def delete_leftovers(self) -> None:
        """Delete the temporary files of a run that was killed."""
        with suppress(OSError):  # A read-only store still serves.
            own_files.delete_trees(self.scratch, rf"{SCRATCH_PREFIX}\w{{8}}")


def _read_own_revisions(files: DataFiles) -> set[str] | None:
    """Return None for the store of an earlier version of pxd, which has kept no such list."""
    try:
        return set(files.own_revisions.read_text("ascii", "replace").split())
    except OSError:
        return None if files.store_location.exists() else set()


def _write_head(blob: Blob, head: bytes) -> None:
    if len(head) == blob.file.size:
        blob.write_whole(head)
        return
    for run in runs_of(blob.file.header_chunks & ~blob.present):
        offset, size = blob.file.span(run)
        blob.write(run, head[offset : offset + size])


def describe_origin(file: File) -> str:
    """Name a file as its user knows it."""
    return file.hub.path if file.hub else file.path or file.name


def summarize(directory: Path, revision: str) -> ModelOnDisk:
    """Read what lists show of a model. Raises `ModelError` and `OSError`."""
    model_files = describe_files(directory)
    capabilities: tuple[str, ...] = ()
    context = model_files.context or 0
    with suppress(ModelError):  # Loading the model says what is wrong with it.
        capabilities = read_capabilities(directory)
        context = read_input_limit(directory, model_files)
    return ModelOnDisk(
        name="",
        revision=revision,
        num_layers=model_files.layers,
        weight_bytes=min(model_files.total_bytes + model_files.vision_bytes, MAX_COUNT),
        context=context,
        capabilities=capabilities,
        details=read_details(directory, model_files),
    )
