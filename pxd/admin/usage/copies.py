"""Keeps this node's copies of the sheets that other members have written.

They are in a directory of their own, with a limit of its own, so nothing that a member sends can
change or displace what this node has counted.
"""

import logging
from collections.abc import Iterable, Mapping
from pathlib import Path

import trio

from pxd.admin.usage import files
from pxd.admin.usage.files import Sheet

log = logging.getLogger(__name__)

MAX_UNSAVED_ROWS = 100_000
"""Further rows are ignored, and fetched again once these are saved."""
MAX_UNSAVED_SHEETS = 8192


class SheetCopies:
    """Holds the copies below `directory`, and the digests of those and of this node's own sheets.

    Hold `lock` while you await any method.
    """

    def __init__(self, directory: Path) -> None:
        self.lock = trio.Lock()
        self.save_error = ""
        self._own_directory = directory
        self._directory = directory / files.COPIES
        self.reset()

    def reset(self) -> None:
        """Forget all that is not on disk."""
        self.unsaved: dict[str, Sheet] = {}
        self.deleted_through = ""
        """The last copy that was deleted to make room. Older ones are not worth fetching."""
        self._num_unsaved_rows = 0
        self._digests: dict[str, int] = {}
        self._has_read_digests = False

    def add(self, name: str, sheet: Sheet) -> None:
        """Take a sheet, or some of its rows, to be saved later."""
        if self._num_unsaved_rows >= MAX_UNSAVED_ROWS or len(self.unsaved) >= MAX_UNSAVED_SHEETS:
            return
        before = self.unsaved.get(name, files.EMPTY_SHEET)
        self.unsaved[name] = before.merge(sheet)
        self._num_unsaved_rows += len(self.unsaved[name].rows) - len(before.rows)

    def on_own_sheet_saved(self, name: str, sheet: Sheet) -> None:
        self._digests[name] = sheet.digest(name)

    async def list_digests(self) -> Mapping[str, int]:
        """Return the digest of each saved sheet, by name. A node that is alone never needs them."""
        if not self._has_read_digests:
            self._digests = await trio.to_thread.run_sync(self._read_digests) | self._digests
            self._has_read_digests = True
        return self._digests

    def _read_digests(self) -> dict[str, int]:
        names = {*files.list_sheets(self._own_directory), *files.list_sheets(self._directory)}
        return {name: sheet.digest(name) for name in names if (sheet := self._read(name))}

    def _read(self, name: str) -> Sheet | None:
        # After a restore from a backup, others know more of a sheet than its writer does.
        own = files.read_sheet(self._own_directory, name)
        copy = files.read_sheet(self._directory, name)
        return own.merge(copy) if own and copy else own or copy

    async def read_named(self, names: Iterable[str]) -> dict[str, Sheet | None]:
        """Return the first of these sheets, up to about `MAX_SHEET_BYTES`; None if one is gone."""

        def read() -> dict[str, Sheet | None]:
            sheets = {}
            num_bytes = 0
            for name in names:
                sheet = sheets[name] = self._read(name)
                num_bytes += sheet.num_bytes if sheet else 0
                if num_bytes >= files.MAX_SHEET_BYTES:
                    break
            return sheets

        return await trio.to_thread.run_sync(read)

    async def read_since(self, day: str) -> list[tuple[str, Sheet | None]]:
        """Return the copies from that day on, as `read_days` does. One may have two versions."""
        saved = await trio.to_thread.run_sync(files.read_days, self._directory, day)
        return [*saved, *((name, sheet) for name, sheet in self.unsaved.items() if name > day)]

    async def save(self) -> None:
        """Save what was added. If that fails, it stays in memory, and `save_error` says why."""
        sheets = dict(self.unsaved)
        if not sheets:
            return
        try:
            digests, deleted = await trio.to_thread.run_sync(self._write, sheets)
        except OSError as error:
            if not self.save_error:
                log.warning("cannot save copies of usage in %s: %s", self._directory, error)
            self.save_error = error.strerror or str(error)
            return
        self.save_error = ""
        self._digests |= digests
        for name in deleted:
            self._digests.pop(name, None)
        self.deleted_through = max([self.deleted_through, *deleted])
        for name, sheet in sheets.items():
            # Rows may have arrived during the write.
            if self.unsaved[name] is sheet:
                self._num_unsaved_rows -= len(self.unsaved.pop(name).rows)

    def _write(self, sheets: Mapping[str, Sheet]) -> tuple[dict[str, int], list[str]]:
        """Merge `sheets` into their files. Return their digests, and the deleted copies' names."""
        self._own_directory.mkdir(mode=0o700, exist_ok=True)
        digests = {}
        has_grown = False
        for name, sheet in sheets.items():
            saved = self._read(name)
            merged = saved.merge(sheet) if saved else sheet
            if merged.num_bytes > files.MAX_SHEET_BYTES:
                continue  # No honest writer makes such a sheet.
            digests[name] = merged.digest(name)
            if not saved or saved.digest(name) != digests[name]:
                blocks_before = saved.num_bytes // files.BLOCK_BYTES if saved else -1
                has_grown |= merged.num_bytes // files.BLOCK_BYTES > blocks_before
                files.write_sheet(self._directory, name, merged)
        return digests, files.make_room(self._directory, files.MAX_COPY_BYTES) if has_grown else []
