"""Reads and writes the files in which a node keeps its clients' usage.

A *sheet* is one file with counts from one day. It has a random name, and only the process that
began it ever writes it. That has three consequences:

- Its writer never reads it, so a damaged file, or one from a newer pxd, loses nothing but itself.
- The counts of a sheet only grow, so of two versions of a row, the greater is the later.
- A copy, on another member or in a backup, has the same name, so each sheet can be counted once.

All functions block.
"""

import hashlib
import re
import secrets
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from pxd.atomic_write import write_atomically
from pxd.bounds import DECODE_ERRORS, Count, Name, Timestamp
from pxd.machine import own_files

DAY_S = 86400
MAX_SHEET_BYTES = 1 << 20
"""About 5,000 pairs of a key and a model. A day with more gets further sheets."""
MAX_TOTAL_BYTES = 32 << 20
"""Beyond this, the oldest sheets are deleted. It holds five years of 100 pairs a day. Age alone
deletes nothing, so a wrong clock cannot wipe out the history."""
COPIES = "copies"
"""The subdirectory for the sheets of other members."""
MAX_COPY_BYTES = 128 << 20
"""Like `MAX_TOTAL_BYTES`, for the copies. It holds 32,000 small sheets."""
MAX_PAGES = 2 * MAX_TOTAL_BYTES // MAX_SHEET_BYTES
"""The most pages that a report reads from a node, with room for sheets restored from a backup."""
MAX_WRITER_CHARS = 128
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
    def charged_tokens(self) -> int:
        """The tokens that had to be computed: uncached input, and output."""
        return max(0, self.input_tokens - self.cached_tokens) + self.output_tokens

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
    writer: Annotated[str, msgspec.Meta(max_length=MAX_WRITER_CHARS)] = ""
    """The peer id of the node that has counted; empty in early sheets."""
    counted_at: Timestamp = 0.0
    """When its counts last grew."""

    @property
    def num_bytes(self) -> int:
        return len(msgspec.json.encode(self))

    def only_key(self, key_id: str) -> "Sheet":
        rows = tuple(row for row in self.rows if row.key_id == key_id)
        return msgspec.structs.replace(self, rows=rows)

    def merge(self, other: "Sheet") -> "Sheet":
        """Merge two versions of one sheet. Neither can lower what the other charges a key."""
        rows = sorted(
            (*self.rows, *other.rows), key=lambda row: (row.counts.charged_tokens, row.counts.all)
        )
        greatest = {(row.key_id, row.key, row.model): row for row in rows}
        return Sheet(
            rows=tuple(greatest.values()),
            writer=max(self.writer, other.writer),
            counted_at=max(self.counted_at, other.counted_at),
        )

    def digest(self, name: str) -> int:
        """Return a `Count` that differs between sheets and their versions."""
        rows = sorted(map(msgspec.msgpack.encode, self.rows))
        return int.from_bytes(hashlib.sha256(b"".join((name.encode(), *rows))).digest()[:6])


EMPTY_SHEET = Sheet(rows=())


class SheetPage(msgspec.Struct, frozen=True, kw_only=True):
    """Some consecutive sheets of a node."""

    sheets: dict[SheetName, Sheet]
    unreadable: tuple[SheetName, ...]
    last: SheetName | None
    """The name after which to continue; None if there are no more."""


def format_day(timestamp: float) -> str:
    """Return the date in UTC, on which machines in different time zones agree."""
    return datetime.fromtimestamp(timestamp, UTC).date().isoformat()


def make_sheet_name(day: str) -> str:
    return f"{day}-{secrets.token_hex(8)}.json"


def day_of(sheet_name: str) -> str:
    return sheet_name.rpartition("-")[0]


def write_sheet(directory: Path, name: str, sheet: Sheet) -> None:
    """Replace a sheet's file atomically. Raises `OSError`."""
    directory.mkdir(mode=0o700, exist_ok=True)
    write_atomically(directory / name, msgspec.json.encode(sheet))


def make_room(directory: Path, max_bytes: int) -> list[str]:
    """Delete the oldest sheets until a new one can grow to its full size, and return their names.
    Raises `OSError`."""
    own_files.delete_files(directory, _UNFINISHED_NAME)
    used_bytes = MAX_SHEET_BYTES
    deleted = []
    for name in reversed(list_sheets(directory)):
        # A file that damage has blown up must not displace all that are older.
        used_bytes += min(max((directory / name).stat().st_size, BLOCK_BYTES), MAX_SHEET_BYTES)
        if used_bytes > max_bytes:
            (directory / name).unlink()
            deleted.append(name)
    return deleted


def list_sheets(directory: Path) -> list[str]:
    """Return the names of the sheets, the oldest first; none if they cannot be listed."""
    return sorted(path.name for path in own_files.find(directory, _SHEET_NAME))


def read_sheet(directory: Path, name: str) -> Sheet | None:
    """Return None if the file is missing, damaged, or from a newer pxd."""
    try:
        with (directory / name).open("rb") as file:
            return msgspec.json.decode(file.read(MAX_SHEET_BYTES), type=Sheet)
    except (OSError, *DECODE_ERRORS):
        return None


def read_days(directory: Path, first: str, last: str = "9999") -> list[tuple[str, Sheet | None]]:
    """Return the sheets of the days from `first` to `last` with their names; None if unreadable."""
    names = (name for name in list_sheets(directory) if first <= day_of(name) <= last)
    return [(name, read_sheet(directory, name)) for name in names]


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
        if sheet := read_sheet(directory, name):
            sheets[name] = sheet
            num_bytes += sheet.num_bytes
        else:
            unreadable.append(name)
        if num_bytes >= MAX_SHEET_BYTES:
            return SheetPage(sheets=sheets, unreadable=tuple(unreadable), last=name)
    return SheetPage(sheets=sheets, unreadable=tuple(unreadable), last=None)


def delete_all(directory: Path) -> None:
    for folder in (directory / COPIES, directory):
        own_files.delete_files(folder, f"{_SHEET_NAME}|{_UNFINISHED_NAME}")
        own_files.remove_if_empty(folder)
