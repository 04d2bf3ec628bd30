"""Offloaded KV on disk: one limit for all models, and no block but the one that was written."""

import os
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

import pxd
from pxd.executors import block_cipher, offload_files
from pxd.executors.offload_files import DISK_RESERVE, SlotFiles, count_bytes, delete_model
from pxd.executors.protocol import LoadSpec

SLOT, FILE = 4000, 4096
LIMIT = 32 * FILE


def open_files(root: Path, model: str, limit: int = LIMIT) -> SlotFiles:
    return SlotFiles(root, model, "key", SLOT, limit)


def fill(files: SlotFiles, count: int) -> None:
    for slot in range(count):
        files.write(slot, bytes([slot]) * 32, bytes([slot]) * SLOT)
        files.touch(slot, bytes([slot]) * 32)


def test_models_share_the_disk_limit_with_lru_eviction(tmp_path: Path) -> None:
    first, second = open_files(tmp_path, "first"), open_files(tmp_path, "second")
    fill(first, first.slots)
    assert len(first.contents()) == first.slots, "alone, it loses none"
    assert first.touch(0, bytes(32))
    fill(second, 28)
    assert len([*tmp_path.glob("*/*")]) * FILE <= LIMIT
    assert [*second.contents()] == [*range(28)]
    assert not first.touch(1, bytes([1]) * 32)
    assert [*open_files(tmp_path, "first", 2 * LIMIT).contents()][-2:] == [first.slots - 1, 0]
    delete_model(tmp_path, "second")
    assert (second.contents(), first.read(0, bytes(32))) == ({}, bytes(SLOT))


def test_count_bytes_adds_the_finished_blocks_of_all_stages(tmp_path: Path) -> None:
    assert count_bytes(tmp_path / "absent") == 0
    fill(open_files(tmp_path, "small"), 3)
    [directory] = tmp_path.iterdir()
    (directory / f"7-{'0' * 64}.123").write_bytes(bytes(5 * FILE))  # an unfinished write
    large = SlotFiles(tmp_path, "large", "key", SLOT + FILE, LIMIT)
    for slot in range(2):
        large.write(slot, bytes(32), bytes(SLOT + FILE))
    assert count_bytes(tmp_path) == 3 * FILE + 2 * 2 * FILE


def test_slot_files_respect_the_disk_reserve_and_recover_when_space_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SimpleNamespace(free=DISK_RESERVE + 8 * FILE)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    files = open_files(tmp_path, "model")
    files.measure_room()
    assert files.room == 3
    fill(files, 3)
    disk.free = 0
    with pytest.raises(OSError, match="almost full"):
        fill(files, 1)
    assert not any(tmp_path.iterdir())
    disk.free = DISK_RESERVE + 2 * LIMIT
    files.measure_room()
    fill(files, files.slots)
    assert (files.room, len(files.contents())) == (None, files.slots)


@pytest.mark.parametrize("other", ["block", "model"])
def test_read_rejects_a_file_copied_from_another_block_or_model(tmp_path: Path, other: str) -> None:
    files = open_files(tmp_path, "model")
    fill(files, 2)
    target, source = sorted(tmp_path.glob("*/*"))
    if other == "model":
        fill(open_files(tmp_path / "other", "other"), 1)
        [source] = tmp_path.glob("other/*/*")
    shutil.copy(source, target)
    with pytest.raises(OSError, match="does not hold"):
        files.read(0, bytes(32))
    assert (files.num_damaged, [*files.contents()]) == (1, [1])


@pytest.mark.parametrize("size", [64, 1 << 20, (2 << 20) + 5])
def test_a_file_opens_with_its_hash_but_not_with_its_name(tmp_path: Path, size: int) -> None:
    block_hash, data = os.urandom(32), os.urandom(size)
    files = SlotFiles(tmp_path, "model", "key", size, 1 << 26)
    files.write(0, block_hash, data)
    [path] = tmp_path.glob("*/*")
    stored = path.read_bytes()
    assert data[:16] not in stored
    assert block_hash[:8] not in stored
    assert block_hash[:8].hex() not in str(path)
    assert files.read(0, block_hash) == data

    ciphertext, nonce, tag = stored[:size], stored[size:-16], stored[-16:]
    key = block_cipher.derive_key(block_hash, path.parent.name)
    assert AESGCM(key).decrypt(nonce, ciphertext + tag, None) == data
    guess = block_cipher.derive_key(files.contents()[0], path.parent.name)
    with path.open("rb") as file:
        assert block_cipher.read_decrypted(file, guess, size) is None
    files.write(0, block_hash, data)
    assert path.read_bytes()[size:-16] != nonce


@pytest.mark.parametrize("length", [0, SLOT // 2, SLOT + 27])
def test_read_rejects_a_truncated_file(tmp_path: Path, length: int) -> None:
    files = open_files(tmp_path, "model")
    fill(files, 1)
    os.truncate(next(tmp_path.glob("*/*")), length)
    with pytest.raises(OSError, match="does not hold"):
        files.read(0, bytes(32))


def test_blocks_are_deleted_a_week_after_their_last_use(tmp_path: Path) -> None:
    files = open_files(tmp_path, "model")
    fill(files, 3)
    for path, days in zip(sorted(tmp_path.glob("*/*")), (7.1, 7.1, 6.9), strict=True):
        os.utime(path, (time.time() - days * 86400,) * 2)
    files.touch(0, bytes(32))
    offload_files.delete_unused(tmp_path)
    assert sorted(files.contents()) == [0, 2]


def test_only_the_running_versions_blocks_are_kept(tmp_path: Path) -> None:
    older, current = (
        SlotFiles(tmp_path, "model", "key", SLOT, LIMIT, version)
        for version in ("0.0.1", pxd.__version__)
    )
    fill(older, 1)
    assert not current.contents()
    fill(current, 1)
    offload_files.delete_other_versions(tmp_path)
    assert (len(older.contents()), len(current.contents())) == (0, 1)


def test_an_executor_gets_the_version_from_the_daemon(monkeypatch: pytest.MonkeyPatch) -> None:
    version, sent = pxd.__version__, msgspec.msgpack.encode(LoadSpec(path="", start=0, end=1))
    monkeypatch.setattr(pxd, "__version__", "hidden by the sandbox")
    assert msgspec.msgpack.decode(sent, type=LoadSpec).pxd_version == version
