"""Offloaded KV on disk: one limit for all models, and no block but the one that was written."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from pxd.executors.kv_cache.offload_files import DISK_RESERVE, SlotFiles, count_bytes, delete_model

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
    assert (second.contents(), first.read(0)) == ({}, bytes(SLOT))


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
        files.read(0)
    assert (files.num_damaged, [*files.contents()]) == (1, [1])
