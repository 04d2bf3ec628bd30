"""Reads and writes the files in which a node keeps its clients' usage.

A *sheet* is one file with counts from one day. It has a random name, and only the process that
began it ever writes it. That has three consequences:

- Saving never reads, so a damaged file, or one from a newer pxd, loses nothing but itself.
- The counts of a sheet only grow, so of two versions the one with the greater sum is the later.
- A copy of a data directory has the same names, so each sheet can be counted once.

All functions block.
"""

import re
import secrets
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from pxd.atomic_write import write_atomically
from pxd.bounds import DECODE_ERRORS, Count, Name
from pxd.machine import own_files

MAX_SHEET_BYTES = 1 << 20
"""About 5,000 pairs of a key and a model. A day with more gets further sheets."""
MAX_TOTAL_BYTES = 32 << 20
"""Beyond this, the oldest sheets are deleted. It holds five years of 100 pairs a day. Age alone
deletes nothing, so a wrong clock cannot wipe out the history."""
MAX_PAGES = 2 * MAX_TOTAL_BYTES // MAX_SHEET_BYTES
"""The most pages that a report reads from a node, with room for sheets restored from a backup."""
BLOCK_BYTES = 4096
"""The least that a file takes on disk."""

_SHEET_NAME = r"[0-9]{4}-[0-9]{2}-[0-9]{2}-[0-9a-f]{16}\.json"
_UNFINISHED_NAME = rf"\.{_SHEET_NAME}\.\w+"
"""What a crash during `write_atomically` leaves behind."""
SheetName = Annotated[str, msgspec.Meta(pattern=rf"\A{_SHEET_NAME}\Z")]


class Counts(msgspec.Struct, frozen=True):
    """`cached_tokens` are a part of `input_tokens`."""

    requests: Count = 0
    input_tokens: Count = 0
    cached_tokens: Count = 0
    output_tokens: Count = 0

    def __add__(self, other: "Counts") -> "Counts":
        return Counts(*(ours + theirs for ours, theirs in zip(self.all, other.all, strict=True)))

    def __sub__(self, other: "Counts") -> "Counts":
        return Counts(*(ours - theirs for ours, theirs in zip(self.all, other.all, strict=True)))

    @property
    def all(self) -> tuple[int, ...]:
        return msgspec.structs.astuple(self)


class SheetRow(msgspec.Struct, frozen=True):
    key_id: Name
    key: Name
    """The key's name, which the table of keys forgets one day. Both are empty without a key."""
    model: Name
    counts: Counts


class Sheet(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a file. Fields with a default can be added without a new `format`."""

    format: Literal[1] = 1
    rows: tuple[SheetRow, ...]

    @property
    def total(self) -> int:
        return sum(sum(row.counts.all) for row in self.rows)


class SheetPage(msgspec.Struct, frozen=True, kw_only=True):
    """Some consecutive sheets of a node."""

    sheets: dict[SheetName, Sheet]
    unreadable: tuple[SheetName, ...]
    last: SheetName | None
    """The name after which to continue; None if there are no more."""


def make_sheet_name(day: str) -> str:
    return f"{day}-{secrets.token_hex(8)}.json"


def day_of(sheet_name: str) -> str:
    return sheet_name.rpartition("-")[0]


def write_sheet(directory: Path, name: str, sheet: Sheet) -> None:
    """Replace a sheet's file atomically. Raises `OSError`."""
    directory.mkdir(mode=0o700, exist_ok=True)
    if not (directory / name).exists():
        _make_room(directory)
    write_atomically(directory / name, msgspec.json.encode(sheet))


def _make_room(directory: Path) -> None:
    """Delete the oldest sheets until a new one can grow to its full size."""
    own_files.delete_files(directory, _UNFINISHED_NAME)
    used_bytes = MAX_SHEET_BYTES
    for path in sorted(own_files.find(directory, _SHEET_NAME), reverse=True):
        # A file that damage has blown up must not displace all that are older.
        used_bytes += min(max(path.stat().st_size, BLOCK_BYTES), MAX_SHEET_BYTES)
        if used_bytes > MAX_TOTAL_BYTES:
            path.unlink()


def read_sheets(directory: Path, after: str) -> SheetPage:
    """Read about `MAX_SHEET_BYTES` of the sheets whose names sort after `after`.

    Raises `OSError` if the directory exists, but cannot be listed.
    """
    try:
        names = sorted(path.name for path in directory.iterdir() if path.name > after)
    except FileNotFoundError:
        names = []
    sheets = {}
    unreadable = []
    num_bytes = 0
    for name in filter(re.compile(_SHEET_NAME).fullmatch, names):
        try:
            with (directory / name).open("rb") as file:
                data = file.read(MAX_SHEET_BYTES)
            sheets[name] = msgspec.json.decode(data, type=Sheet)
            num_bytes += len(data)
        except (OSError, *DECODE_ERRORS):
            unreadable.append(name)
        if num_bytes >= MAX_SHEET_BYTES:
            return SheetPage(sheets=sheets, unreadable=tuple(unreadable), last=name)
    return SheetPage(sheets=sheets, unreadable=tuple(unreadable), last=None)


def delete_all(directory: Path) -> None:
    own_files.delete_files(directory, f"{_SHEET_NAME}|{_UNFINISHED_NAME}")
    own_files.remove_if_empty(directory)
