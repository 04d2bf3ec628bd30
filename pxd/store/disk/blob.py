"""Keeps one file under its SHA-256, whole or in part.

    SHA256            the data: a sparse file of the full size
    SHA256.chunks     the journal: the digest of each chunk that is here, and zeros for the others
    SHA256.proof      the digests of all chunks, from a pass that gave the SHA-256
    SHA256.verified   a mark: data and journal matched while they had these stamps
    SHA256.borrowed   a mark for a user's file with these bytes, which is used instead of the data

A borrowed file whose stamp has changed is hashed again rather than given up, because backup
programs change timestamps too.

Invariants:
- Data reaches the disk before its digest, and a digest is erased before its data.
- If there is a proof, the journal agrees with it. An empty proof says that the cluster's chunks
  did not give the SHA-256.
- A borrowed file is only read, and never under `_lock`: its disk may hang.
- No chunk is used before this node has compared it with its digest; see `borrow_unread`.
"""

import errno
import hashlib
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import msgspec
import numpy as np
from msgspec.structs import replace

from pxd.bounds import DECODE_ERRORS
from pxd.cluster.models_on_disk import ProofState
from pxd.machine.folder_privacy import find_refusal
from pxd.models.errors import ChecksumError, ModelError
from pxd.models.stamps import FileStamp, stamp_of
from pxd.store.core.chunks import CHUNK_BYTES, mask_of, runs_of, split_run
from pxd.store.core.manifest import File
from pxd.store.disk import writes
from pxd.store.disk.hashing import DIGEST_BYTES, FileHasher, HashedFile, RunningHash, hash_chunks
from pxd.wire import Buffer

log = logging.getLogger(__name__)

CHUNKS_PER_CHECK = 16
DIGESTS_PER_READ = 1 << 16
STALLED_AFTER_S = 2.0


class _Mark(msgspec.Struct, frozen=True):
    """Saves reading a file at every load. Any write changes a stamp, and so voids the mark."""

    stamps: tuple[FileStamp | None, ...] = ()
    verified_at: float = 0.0
    """When the file matched, in Unix time; 0 if it has not."""
    path: str = ""
    """The path of a borrowed file."""
    unchecked: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]+\Z")] = "0"
    """In hex, the mask of a borrowed file's chunks that were never compared with the proof."""


class Blob:
    """Thread-safe. Methods may raise `OSError`."""

    def __init__(self, directory: Path, file: File, hasher: FileHasher) -> None:
        self.file = file
        self.own_path = directory / file.sha256
        self._journal = self.own_path.with_suffix(".chunks")
        self._proof = self.own_path.with_suffix(".proof")
        self._mark_path = self.own_path.with_suffix(".verified")
        self._loan_path = self.own_path.with_suffix(".borrowed")
        self._hasher = hasher
        self._lock = threading.RLock()
        """Makes a write and the renewal of the mark one step."""
        self._verify_lock = threading.Lock()
        self._check_lock = threading.Lock()
        self._is_deleted = False
        self._arrived = RunningHash()
        self.num_faults = 0
        """How often bytes that may have been in use turned out wrong."""
        self.proof: ProofState = self._read_proof_state()
        self._own_chunks = 0
        self._inodes: list[int] = []
        """The inodes of the data and the journal that `_own_chunks` describes."""
        self._mark = _read_mark(self._mark_path) or _Mark()
        self._loan = _read_mark(self._loan_path)
        self._loan_stamp = next(iter(self._loan.stamps), None) if self._loan else None
        """The stamp of the borrowed file at the last `refresh`; before the first, its mark's."""
        self._wrong_files: set[FileStamp | None] = {None}
        """The stamps of the files that have turned out to have other bytes."""
        self.refusal = ""
        """Why macOS barred the borrowed file at the last `refresh`. It then counts as missing."""
        self._refresh_lock = threading.Lock()
        self._refreshing_since = math.inf
        self.is_borrowed = False
        self.is_verified = False
        """Whether nobody but pxd has written to the file since it matched, as of `refresh`."""
        self._update_state()
        if self.is_borrowed and self.is_verified and self._loan_stamp and not self.unchecked:
            hasher.remember(self.path, self._loan_stamp, file.sha256)

    @property
    def _all(self) -> range:
        return range(self.file.num_chunks)

    @property
    def path(self) -> Path:
        """Where the bytes are."""
        loan = self._loan
        return Path(loan.path) if loan and self.is_borrowed else self.own_path

    @property
    def own_files(self) -> tuple[Path, ...]:
        return self._loan_path, self._mark_path, self._journal, self.own_path, self._proof

    @property
    def present(self) -> int:
        return self.file.all_chunks if self.is_borrowed else self._own_chunks

    @property
    def _is_loan_in_doubt(self) -> bool:
        return bool(self.unchecked) or (self.is_borrowed and not self.is_verified)

    @property
    def own_chunks(self) -> int:
        """The chunks in `own_path`; none while a borrowed file that replaces them is in doubt."""
        return 0 if self._is_loan_in_doubt else self._own_chunks

    @property
    def unchecked(self) -> int:
        """The chunks that count as present, but need `check` before they are used."""
        loan = self._loan
        return int(loan.unchecked, 16) if loan and self.is_borrowed else 0

    @property
    def is_stalled(self) -> bool:
        """Whether a `refresh` is waiting for a disk that does not respond."""
        return time.monotonic() - self._refreshing_since > STALLED_AFTER_S

    @property
    def lost(self) -> int:
        """The chunks that went with a borrowed file."""
        return self.file.all_chunks & ~self.present if self._loan else 0

    @property
    def missing_path(self) -> str:
        """The path of a borrowed file that the last `refresh` did not find; else empty."""
        loan = self._loan
        return loan.path if loan and self._loan_stamp is None else ""

    @property
    def verified_at(self) -> float:
        loan = self._loan
        return (loan if loan and self.is_borrowed else self._mark).verified_at

    def refresh(self) -> None:
        """Notice what other programs have done to the files. This reads no data."""
        with self._refresh_lock:
            loan = self._loan
            self._refreshing_since = time.monotonic()
            self.refusal = find_refusal(Path(loan.path)) if loan else ""
            stamp = stamp_of(Path(loan.path)) if loan and not self.refusal else None
            self._refreshing_since = math.inf
            with self._lock:
                if loan and self._loan and loan.path == self._loan.path:
                    self._loan_stamp = stamp
                self._update_state()

    def _update_state(self) -> None:
        with self._lock:
            stamps = self._stamps()
            # Files also come back, as when their disk was unplugged for a while.
            inodes = [stamp.inode for stamp in stamps if stamp]
            if inodes != self._inodes:
                with suppress(OSError):  # The next call tries again.
                    self._own_chunks = self._read_journal() if all(stamps) else 0
                    self._inodes = inodes
            is_borrowed = False
            is_marked = self._mark.stamps == stamps and self._mark.verified_at > 0
            is_verified = is_marked or not self._own_chunks
            stamp = self._loan_stamp
            if self._loan and stamp and stamp.size == self.file.size:
                # Backup programs change stamps too, so a changed file counts until it is read.
                is_unchanged = self._loan.stamps == (stamp,)
                if self._loan.verified_at or not is_unchanged:
                    is_borrowed = True
                    is_verified = is_unchanged and self.proof == "proven"
            self.is_borrowed = is_borrowed
            self.is_verified = is_verified

    def borrow(self, hashed: HashedFile) -> None:
        """Use a file with this SHA-256 in place, unless all bytes are here already."""
        if self.proof != "proven" and not hashed.digests:
            self._hasher.forget(hashed.path)
            hashed = self._hasher.hash(hashed.path)
        if hashed.sha256 != self.file.sha256:
            return
        self.accept_proof(hashed.digests)
        self._hasher.remember(hashed.path, hashed.stamp, hashed.sha256)
        self.refresh()
        with self._lock:
            if self.present != self.file.all_chunks or self._is_loan_in_doubt:
                self._loan_stamp = hashed.stamp
                self._set_loan(_Mark((hashed.stamp,), time.time(), str(hashed.path)))
        self.refresh()

    def borrow_unread(self, path: Path) -> bool:
        """Use a file in place if samples of it match the proof, and return whether they do.

        On a shared disk, one node thus hashes the file, and each other reads only what it uses.
        """
        count = self.file.num_chunks
        samples = self.file.header_chunks | 1 << (count // 2) | 1 << (count - 1)
        with self._verify_lock:
            # A file that has failed a `check` must not come back this way.
            is_new = self._loan is None and not self._own_chunks
            return is_new and self._borrow_if_equal(path.resolve(), samples)

    def _borrow_if_equal(self, path: Path, mask: int) -> bool:
        stamp = stamp_of(path)
        if self.proof != "proven":
            return False
        for run in _split_mask(mask):
            digests = hash_chunks(_read_at(path, *self.file.span(run)))
            if digests != self._read_digests(self._proof, run):
                return False
        with self._lock:
            self._loan_stamp = stamp
            unchecked = self.file.all_chunks & ~mask
            self._set_loan(_Mark((stamp,), time.time(), str(path), f"{unchecked:x}"))
        return True

    def check(self, mask: int, on_read: Callable[[int], None]) -> None:
        """Compare the `unchecked` chunks of `mask` with the proof. A difference ends the loan."""
        if not mask & self.unchecked:
            return
        with self._check_lock, suppress(ModelError):  # `read` has dealt with the damage.
            loan = self._loan
            mask &= self.unchecked
            for run in _split_mask(mask):
                self.read(run)
                on_read(len(run) * CHUNK_BYTES)
            with self._lock:
                if loan and loan is self._loan:
                    self._set_loan(replace(loan, unchecked=f"{int(loan.unchecked, 16) & ~mask:x}"))

    def borrow_instead(self, path: Path) -> None:
        """Replace a lost file with one that may have the same bytes, which `verify` finds out."""
        stamp = stamp_of(path := path.resolve())
        with self._lock:
            if self._loan and not self._loan.verified_at:
                self._wrong_files.update(self._loan.stamps)
            if self.lost and stamp not in self._wrong_files:
                self._loan_stamp = stamp
                self._set_loan(_Mark(path=str(path)))

    def forget_lost_loan(self) -> None:
        with self._lock:
            if self._loan and not self.is_borrowed:
                self.end_loan()

    def end_loan(self, copy: Path | None = None) -> None:
        """Stop reading another program's file, perhaps for a `copy` of it on the store's disk."""
        if copy:
            self._take(copy, self._read_digests(self._proof, self._all))
        with self._lock:
            writes.delete(self._loan_path)
            self._loan = None
            self._update_state()

    def move_in(self, hashed: HashedFile) -> None:
        """Take over a whole file that pxd has made on the same disk."""
        self.accept_proof(hashed.digests)
        if self.present != self.file.all_chunks:
            self._take(hashed.path, hashed.digests)
        self._hasher.forget(hashed.path)

    def _take(self, path: Path, digests: bytes) -> None:
        writes.flush(path)
        with self._own_write():
            path.replace(self.own_path)
            self._write_journal(self._all, digests)

    def write(self, run: range, data: Buffer) -> None:
        """Store chunks. Raises `ChecksumError` if they differ from the proof."""
        digests = hash_chunks(data)
        with self._own_write():
            if not self.own_path.exists():
                writes.delete(self._journal)  # It may have outlived its data.
            writes.write_at(self.own_path, self.file.size, run.start * CHUNK_BYTES, data)
        writes.flush(self.own_path)
        with self._own_write():
            if self._contradicts_proof(run, digests):
                raise ChecksumError(f"damaged bytes of {self.file.name}")
            self._write_journal(run, digests)
        # A file that arrives from front to back need not be read again for its proof.
        arrived = self._arrived
        if self.proof != "proven" and run.start == arrived.num_chunks:
            arrived.add(data, digests)
            if arrived.whole.hexdigest() == self.file.sha256:
                self.accept_proof(bytes(arrived.digests))

    def write_whole(self, data: Buffer) -> None:
        """Store a small file. Raises `ChecksumError`."""
        if hashlib.sha256(data).hexdigest() != self.file.sha256:
            raise ChecksumError(f"{self.file.name} does not match its published SHA-256")
        self.accept_proof(hash_chunks(data))
        self.write(self._all, data)

    def drop(self, mask: int) -> None:
        """Free the space of chunks."""
        with self._own_write():
            runs = list(runs_of(mask & self._own_chunks))
            for run in runs:
                self._write_journal(run, None)
            writes.flush(self._journal)
            for run in runs:
                writes.punch_hole(self.own_path, *self.file.span(run))

    def close(self) -> None:
        """Keep other threads from writing, before the files are deleted."""
        with self._lock:
            self._is_deleted = True

    def read(self, run: range) -> tuple[bytes, bytes]:
        """Return chunks and their digests. Raises `ModelError` if they are not here, and
        `ChecksumError` if they are damaged. They count as missing from then on."""
        if mask_of(run) & ~self.present:
            raise ModelError(f"that part of {self.file.name} is not here")
        expected = self._read_digests(self._proof if self.is_borrowed else self._journal, run)
        data = _read_at(self.path, *self.file.span(run))
        if hash_chunks(data) != expected:
            self._drop_damage(run)
            raise ChecksumError(f"damaged bytes of {self.file.name}")
        return data, expected

    def verify(self, on_read: Callable[[int], None] = lambda _: None) -> None:
        """Read the file again if it has changed. What is damaged counts as missing."""
        with self._verify_lock:
            self.refresh()
            if self.unchecked and not self.is_verified:
                self._borrow_if_equal(self.path, self.present & ~self.unchecked)
            if self.is_borrowed and not self.is_verified:
                hashed = self._hasher.hash(self.path)
                if hashed.sha256 == self.file.sha256:
                    self.borrow(hashed)
                else:
                    self._set_loan(_Mark((hashed.stamp,), 0.0, str(self.path)))
                    self.refresh()
            if not self.is_borrowed and not self.is_verified:
                with self._lock:
                    self._mark = _Mark(self._stamps())
                self.scrub(on_read)

    def scrub(self, on_read: Callable[[int], None]) -> None:
        """Read chunks again, even if the file looks unchanged. `on_read` gets numbers of bytes."""
        was_borrowed = self.is_borrowed
        for run in _split_mask(self.present & ~self.unchecked):
            try:
                self.read(run)
            except ModelError:
                self._drop_damage(run)  # Some of it is gone, so check the rest one by one.
            on_read(len(run) * CHUNK_BYTES)
        with self._lock:
            if not was_borrowed:
                self._set_mark(replace(self._mark, verified_at=time.time()))
            elif self._loan and self._loan.verified_at:
                self._set_loan(replace(self._loan, verified_at=time.time()))

    def _drop_damage(self, run: range) -> None:
        self.refresh()
        loan = self._loan if self.is_borrowed else None
        digests = hash_chunks(_read_at(Path(loan.path), *self.file.span(run))) if loan else b""
        with self._lock:
            if loan is None:
                self._check_own_chunks(mask_of(run))
            elif loan is self._loan and self.is_verified and self._contradicts_proof(run, digests):
                self.num_faults += 1
                self._hasher.forget(self.path)
                self._set_loan(_Mark(loan.stamps, 0.0, loan.path))

    def _check_own_chunks(self, mask: int, new_proof: bytes = b"") -> None:
        """Erase the digests of the chunks that are damaged, and mend those of the others."""
        before = self._own_chunks
        for whole_run in runs_of(mask & before):
            for run in split_run(whole_run, 1):
                listed = self._read_digests(self._journal, run)
                # Either the journal or the stored proof may itself be damaged.
                valid = [listed, self._read_digests(self._proof, run)]
                if new_proof:
                    valid = [new_proof[run.start * DIGEST_BYTES : run.stop * DIGEST_BYTES]]
                actual = hash_chunks(_read_at(self.own_path, *self.file.span(run)))
                if actual != listed or actual not in valid:
                    with self._own_write():
                        self._write_journal(run, actual if actual in valid else None)
        if self._own_chunks != before:
            self.num_faults += 1
            writes.flush(self._journal)

    def accept_proof(self, digests: bytes) -> None:
        """Store the true digests of all chunks, and drop the chunks that differ."""
        with self._lock:
            if self.proof == "proven" or self._is_deleted:
                return
            journal = self._read_digests(self._journal, self._all)
            self._check_own_chunks(_differing_chunks(journal, digests), digests)
            writes.replace_file(self._proof, digests + _seal(self.file, digests))
            self.proof = "proven"
            self._arrived = RunningHash()

    def refute(self) -> None:
        """Note that some chunk in the cluster is wrong. Only a proof can tell which."""
        with self._lock:
            if self.proof == "unproven" and not self._is_deleted:
                self.proof = "refuted"
                self.num_faults += 1
                writes.replace_file(self._proof, b"")

    def read_proof(self, offset: int, size: int) -> bytes:
        """Return a part of the proof as it is stored; see `unseal_proof`."""
        return _read_at(self._proof, offset, size)

    def _read_proof_state(self) -> ProofState:
        if (stamp := stamp_of(self._proof)) and not stamp.size:
            return "refuted"
        digests = unseal_proof(self.file, self.read_proof(0, proof_size(self.file)))
        return "proven" if digests or not self.file.size else "unproven"

    def _contradicts_proof(self, run: range, digests: bytes) -> bool:
        if self.proof != "proven" or digests == self._read_digests(self._proof, run):
            return False
        self.proof = self._read_proof_state()  # The proof itself may be what is damaged.
        return self.proof == "proven"

    def _read_digests(self, path: Path, run: range) -> bytes:
        size = len(run) * DIGEST_BYTES
        return _read_at(path, run.start * DIGEST_BYTES, size).ljust(size, b"\0")

    def _read_journal(self) -> int:
        """Return the mask of the chunks that are listed as present."""
        mask = 0
        for run in split_run(self._all, DIGESTS_PER_READ):
            mask |= _differing_chunks(self._read_digests(self._journal, run), None) << run.start
        return mask

    def _write_journal(self, run: range, digests: bytes | None) -> None:
        """List chunks as present, or without `digests` as missing."""
        self._own_chunks &= ~mask_of(run)
        entries = digests or bytes(len(run) * DIGEST_BYTES)
        size = self.file.num_chunks * DIGEST_BYTES
        writes.write_at(self._journal, size, run.start * DIGEST_BYTES, entries)
        if digests:
            self._own_chunks |= mask_of(run)

    def _stamps(self) -> tuple[FileStamp | None, ...]:
        return stamp_of(self.own_path), stamp_of(self._journal)

    @contextmanager
    def _own_write(self) -> Iterator[None]:
        """Hold the lock during a write. Then renew the mark, if it was valid before."""
        with self._lock:
            if self._is_deleted:
                raise FileNotFoundError(errno.ENOENT, "it was removed")
            self._update_state()
            if not self._own_chunks:
                self._mark = _Mark(self._stamps(), time.time())
            was_valid = self._mark.stamps == self._stamps()
            try:
                yield
            finally:
                if was_valid:
                    self._set_mark(replace(self._mark, stamps=self._stamps()))

    def _set_mark(self, mark: _Mark) -> None:
        self._mark = mark
        self._save_mark(self._mark_path, mark, durable=False)

    def _set_loan(self, loan: _Mark) -> None:
        with self._lock:
            self._loan = loan
            self._save_mark(self._loan_path, loan, durable=True)

    def _save_mark(self, path: Path, mark: _Mark, *, durable: bool) -> None:
        self._update_state()
        try:
            if not self._is_deleted:
                writes.replace_file(path, msgspec.json.encode(mark), durable=durable)
        except OSError as error:  # A node with a full disk still serves.
            log.info("%s will be read again after a restart: %s", self.file.name, error)


def _split_mask(mask: int) -> Iterator[range]:
    for run in runs_of(mask):
        yield from split_run(run, CHUNKS_PER_CHECK)


def proof_size(file: File) -> int:
    return (file.num_chunks + 1) * DIGEST_BYTES


def _seal(file: File, digests: bytes) -> bytes:
    """Return the checksum that ends a stored proof. A damaged proof would condemn good chunks."""
    return hashlib.sha256(file.sha256.encode() + digests).digest()


def unseal_proof(file: File, stored: bytes) -> bytes:
    """Return the digests in a stored proof; empty if it is damaged."""
    digests = stored[: file.num_chunks * DIGEST_BYTES]
    return digests if stored[len(digests) :] == _seal(file, digests) else b""


def _differing_chunks(digests: bytes, others: bytes | None) -> int:
    """Return the mask of the chunks whose digests differ from `others`, or from zeros."""
    expected = np.frombuffer(others, np.uint8) if others else 0
    differs = (np.frombuffer(digests, np.uint8) != expected).reshape(-1, DIGEST_BYTES).any(axis=1)
    return int.from_bytes(np.packbits(differs, bitorder="little").tobytes(), "little")


def _read_at(path: Path, offset: int, size: int) -> bytes:
    """Read up to `size` bytes. A missing file and a bad sector give none, which match no digest."""
    try:
        with path.open("rb", buffering=0) as file:
            return os.pread(file.fileno(), size, offset)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.EIO):
            raise
        return b""


def _read_mark(path: Path) -> _Mark | None:
    with suppress(OSError, *DECODE_ERRORS):  # Without a mark, the file is read again.
        return msgspec.json.decode(path.read_bytes(), type=_Mark)
    return None
