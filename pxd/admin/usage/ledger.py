"""Counts what this node's clients use, and saves it.

A request is counted by the node that its client talks to, so once, however many pipelines work on
it. Nothing happens for a single token: the ledger asks a request for its counts when it ends,
before each save and before each report, and every `BOOK_EVERY_S` if its key has a budget.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio

from pxd.admin.usage import files
from pxd.admin.usage.budgets import Spending
from pxd.admin.usage.files import Counts, Sheet, SheetPage, SheetRow, format_day
from pxd.bounds import MAX_COUNT
from pxd.cluster.api_keys import ApiKey

log = logging.getLogger(__name__)

SAVE_EVERY_S = 15.0
"""The most that a crash loses, unless the disk is slow or full."""
BOOK_EVERY_S = 1.0
_NOTHING = Counts()
_LARGEST_COUNTS = Counts(MAX_COUNT, MAX_COUNT, MAX_COUNT, MAX_COUNT)
_EMPTY_SHEET_BYTES = Sheet(rows=(), writer="w" * files.MAX_WRITER_CHARS, counted_at=1e11).num_bytes


class _Account(NamedTuple):
    """The first fields of a `SheetRow`."""

    key_id: str
    key: str
    model: str


@dataclass(eq=False)
class _Meter:
    """A running request. `booked` is the part of its counts that the sheets have."""

    account: _Account
    measure: Callable[[], Counts]
    has_budget: bool
    booked: Counts = _NOTHING


@dataclass(eq=False)
class _OpenSheet:
    name: str
    writer: str
    counted_at: int = 0
    counts: dict[_Account, Counts] = field(default_factory=dict)
    max_bytes: int = _EMPTY_SHEET_BYTES
    """The size that its file can reach without further rows."""

    def try_add(self, account: _Account, counts: Counts) -> bool:
        """Add to an account's row. Returns False if there is no space for a new one."""
        if account not in self.counts:
            row_bytes = len(msgspec.json.encode(SheetRow(*account, _LARGEST_COUNTS))) + len(",")
            if self.max_bytes + row_bytes > files.MAX_SHEET_BYTES:
                return False
            self.max_bytes += row_bytes
        self.counts[account] = self.counts.get(account, _NOTHING) + counts
        return True

    def freeze(self, accounts: Iterable[_Account] = ()) -> Sheet:
        """Return the sheet with the rows of these accounts, or else with all."""
        rows = (SheetRow(*account, self.counts[account]) for account in accounts or self.counts)
        return Sheet(rows=tuple(rows), writer=self.writer, counted_at=self.counted_at)


class UsageLedger:
    """Keeps usage in `directory` while `run` runs. If that fails, it stays in memory until it
    can be saved, and `save_error` says why."""

    def __init__(
        self,
        directory: Path,
        writer: str,
        clock: Callable[[], float],
        on_saved: Callable[[str, Sheet], None],
    ) -> None:
        self.spending = Spending()
        self._writer = writer
        self._on_saved = on_saved
        self.save_error = ""
        self._directory = directory
        self._clock = clock
        self._meters: set[_Meter] = set()
        self._sheet: _OpenSheet | None = None
        """The one to which counts are added."""
        self._unsaved: dict[str, _OpenSheet] = {}
        """The sheets that are ahead of their files, by name."""
        self._request_began = trio.Event()
        self._changes: dict[_OpenSheet, set[_Account]] = {}
        """The rows that have grown since `take_changes` last returned."""
        self._has_changes = trio.Event()
        self._save_lock = trio.Lock()

    @contextmanager
    def meter(
        self, key: ApiKey | None, model: str, measure: Callable[[], Counts]
    ) -> Iterator[Callable[[], None]]:
        """Count a request during the block. `measure` returns all that it has used so far.

        Yields a function that books that at once.
        """
        account = _Account(key.id, key.name, model) if key else _Account("", "", model)
        meter = _Meter(account, measure, has_budget=bool(key and key.tokens_per_day))
        self._meters.add(meter)
        self._request_began.set()
        try:
            yield lambda: self._book(meter)
        finally:
            self._meters.remove(meter)
            self._book(meter)

    def _book(self, meter: _Meter) -> None:
        """Add what a request has used since the last call to today's sheet."""
        measured = meter.measure()
        if measured == meter.booked:
            return
        added = measured - meter.booked
        meter.booked = measured
        today = format_day(self._clock())
        sheet = self._sheet
        if not (
            sheet and files.day_of(sheet.name) == today and sheet.try_add(meter.account, added)
        ):
            sheet = self._sheet = _OpenSheet(files.make_sheet_name(today), self._writer)
            sheet.try_add(meter.account, added)
        sheet.counted_at = int(self._clock())
        row = SheetRow(*meter.account, sheet.counts[meter.account])
        self.spending.observe(sheet.name, [row], is_own=True)
        self._unsaved[sheet.name] = sheet
        self._changes.setdefault(sheet, set()).add(meter.account)
        self._has_changes.set()

    async def take_changes(self) -> dict[str, Sheet]:
        """Wait until rows have grown, and return their sheets with only those rows, by name."""
        await self._has_changes.wait()
        self._has_changes = trio.Event()
        changes, self._changes = self._changes, {}
        return {sheet.name: sheet.freeze(accounts) for sheet, accounts in changes.items()}

    async def close_sheet(self) -> None:
        """Save the counts so far, and add later ones to a new sheet."""
        await self._save()
        self._sheet = None

    def freeze_unsaved(self) -> dict[str, Sheet]:
        """Return the unsaved sheets, with all that running requests have used so far."""
        for meter in self._meters:
            self._book(meter)
        return {name: sheet.freeze() for name, sheet in self._unsaved.items()}

    async def read(self, after: str) -> SheetPage:
        """Like `files.read_sheets`, but with the counts that are not saved yet."""
        unsaved = self.freeze_unsaved()
        page = await trio.to_thread.run_sync(files.read_sheets, self._directory, after)
        in_page = {
            name: sheet for name, sheet in unsaved.items() if after < name <= (page.last or name)
        }
        return msgspec.structs.replace(page, sheets=page.sheets | in_page)

    async def run(self) -> None:
        """Save regularly while there are requests, and once more when cancelled."""
        try:
            while True:
                if not self._meters and not self._unsaved:
                    self._request_began = trio.Event()
                    await self._request_began.wait()
                with trio.move_on_after(SAVE_EVERY_S):
                    await self._keep_budgets_booked()
                await self._save()
        finally:
            with trio.CancelScope(shield=True):
                await self._save()

    async def _keep_budgets_booked(self) -> None:
        while True:
            await trio.sleep(BOOK_EVERY_S)
            for meter in self._meters:
                if meter.has_budget:
                    self._book(meter)

    async def _save(self) -> None:
        async with self._save_lock:
            await self._save_each()

    async def _save_each(self) -> None:
        for name, sheet in self.freeze_unsaved().items():
            try:
                await trio.to_thread.run_sync(self._write, name, sheet)
            except OSError as error:
                if not self.save_error:
                    log.warning("cannot save usage in %s: %s", self._directory, error)
                self.save_error = error.strerror or str(error)
                return
            self.save_error = ""
            self._on_saved(name, sheet)
            # Requests may have ended during the write.
            if self._unsaved[name].freeze() == sheet:
                del self._unsaved[name]

    def _write(self, name: str, sheet: Sheet) -> None:
        if not (self._directory / name).exists():
            files.make_room(self._directory, files.MAX_TOTAL_BYTES)
        files.write_sheet(self._directory, name, sheet)
