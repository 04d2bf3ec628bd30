"""Brings every sheet to every member.

A sheet's writer casts its changed rows to all members. Casts can get lost, and machines be away. So
a node also compares digests with each member that comes online, and regularly with one other, and
fetches what differs, whoever wrote it. Merging only raises counts, so the order does not matter.

An idle cluster sends one comparison per node every `COMPARE_EVERY_S`, and a busy node at most
`CASTS_PER_S` casts on average, whatever the number of machines.
"""

import logging
from collections import defaultdict
from collections.abc import Mapping
from typing import Annotated

import msgspec
import trio

from pxd.admin.usage.copies import SheetCopies
from pxd.admin.usage.files import DAY_S, Sheet, SheetName, day_of, format_day
from pxd.admin.usage.ledger import SAVE_EVERY_S, UsageLedger
from pxd.bounds import Count
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.serving.cluster_state.view import Cluster

log = logging.getLogger(__name__)

CASTS_PER_S = 20
COMPARE_EVERY_S = 30.0
CALL_TIMEOUT_S = 10.0
MEMBER_TIMEOUT_S = 120.0
"""For all calls to one member. The next comparison continues where this one has ended."""
MAX_LISTED = 41_000
"""More sheets than fit into a node's two directories."""
MAX_FETCHED = 256

_Day = Annotated[str, msgspec.Meta(max_length=10)]


class SheetRows(msgspec.Struct, frozen=True):
    """A sheet, of which rows may be left out."""

    name: SheetName
    sheet: Sheet


class Summary(msgspec.Struct, frozen=True):
    since: _Day
    """The first day for which the node has room."""
    days: Annotated[dict[_Day, Count], msgspec.Meta(max_length=MAX_LISTED)]
    """A digest of each day's sheets."""


class Differences(msgspec.Struct, frozen=True):
    digests: Annotated[dict[SheetName, Count], msgspec.Meta(max_length=MAX_LISTED)]
    """Of all saved sheets from the days that differ."""
    unsaved: SheetRows | None
    """The node's own latest sheet, if it is ahead of its file."""


class SheetNames(msgspec.Struct, frozen=True):
    names: Annotated[tuple[SheetName, ...], msgspec.Meta(max_length=MAX_FETCHED)]


class Sheets(msgspec.Struct, frozen=True):
    sheets: Annotated[dict[SheetName, Sheet | None], msgspec.Meta(max_length=MAX_FETCHED)]


ANNOUNCE: Method[SheetRows, None] = Method("usage.announce", SheetRows, type(None), limit=1 << 20)
COMPARE: Method[Summary, Differences] = Method("usage.compare", Summary, Differences, limit=1 << 20)
FETCH: Method[SheetNames, Sheets] = Method("usage.fetch", SheetNames, Sheets, limit=1 << 14)


class SheetExchange:
    """Exchanges sheets while `run` runs."""

    def __init__(
        self, network: Network, cluster: Cluster, ledger: UsageLedger, copies: SheetCopies
    ) -> None:
        self._network = network
        self._cluster = cluster
        self._ledger = ledger
        self._copies = copies
        self._rows_arrived = trio.Event()
        network.serve(ANNOUNCE, self._serve_announce)
        network.serve(COMPARE, self._serve_compare)
        network.serve(FETCH, self._serve_fetch)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_announced)
            nursery.start_soon(self._keep_saved)
            await self._keep_compared()

    def _list_peers(self) -> set[str]:
        cluster = self._cluster
        return {record.id for record in cluster.live_records()} - {cluster.me} - cluster.banned

    async def _keep_announced(self) -> None:
        while True:
            changes = await self._ledger.take_changes()
            peers = self._list_peers()
            for name, sheet in changes.items():
                for peer in sorted(peers):
                    self._network.cast(peer, ANNOUNCE, SheetRows(name, sheet))
            await trio.sleep(min(len(peers) / CASTS_PER_S, SAVE_EVERY_S))

    async def _keep_saved(self) -> None:
        try:
            while True:
                if not self._copies.unsaved:
                    self._rows_arrived = trio.Event()
                    await self._rows_arrived.wait()
                await trio.sleep(SAVE_EVERY_S)
                await self._save()
        finally:
            with trio.CancelScope(shield=True):
                await self._save()

    async def _save(self) -> None:
        async with self._copies.lock:
            await self._copies.save()

    async def _keep_compared(self) -> None:
        greeted: set[str] = set()
        # Each node takes the members in turn from its own id on, so that they ask different ones.
        last_peer = self._cluster.me
        due_at = trio.current_time() + COMPARE_EVERY_S
        while True:
            changed = self._cluster.changed.event
            peers = self._list_peers()
            greeted &= peers
            if newcomers := peers - greeted:
                greeted.add(min(newcomers))
                await self._catch_up(min(newcomers))
            elif peers and trio.current_time() >= due_at:
                last_peer = min((peer for peer in peers if peer > last_peer), default=min(peers))
                await self._catch_up(last_peer)
                due_at = trio.current_time() + COMPARE_EVERY_S
            else:
                with trio.move_on_at(due_at if peers else float("inf")):
                    await changed.wait()

    async def _catch_up(self, peer: str) -> None:
        try:
            with trio.move_on_after(MEMBER_TIMEOUT_S):
                await self._fetch_differences(peer)
        except NetworkError as error:
            log.debug("could not compare usage with %s: %s", peer, error)

    async def _fetch_differences(self, peer: str) -> None:
        copies = self._copies
        async with copies.lock:
            ours = await copies.list_digests()
        summary = Summary(day_of(copies.deleted_through), _digest_days(ours))
        theirs = await self._network.call(peer, COMPARE, summary, timeout=CALL_TIMEOUT_S)
        if theirs.unsaved:
            self._accept(peer, theirs.unsaved.name, theirs.unsaved.sheet)
        differing = (name for name, digest in theirs.digests.items() if ours.get(name) != digest)
        wanted = sorted(differing, reverse=True)
        while wanted and wanted[0] > copies.deleted_through and not copies.save_error:
            names = SheetNames(tuple(wanted[:MAX_FETCHED]))
            answer = await self._network.call(peer, FETCH, names, timeout=CALL_TIMEOUT_S)
            for name, sheet in answer.sheets.items():
                if sheet:
                    self._accept(peer, name, sheet)
            await self._save()
            del wanted[: max(1, len(answer.sheets))]

    def _accept(self, peer: str, name: str, sheet: Sheet) -> None:
        # Sheets of days to come would displace the true ones for good.
        now = self._cluster.now()
        is_timely = day_of(name) <= format_day(now + DAY_S)
        if is_timely and peer in self._list_peers():
            self._ledger.spending.observe(name, sheet.rows, is_own=False)
            self._copies.add(name, sheet)
            self._rows_arrived.set()

    async def _serve_announce(self, peer: str, rows: SheetRows) -> None:
        self._accept(peer, rows.name, rows.sheet)

    async def _serve_compare(self, peer: str, summary: Summary) -> Differences:
        async with self._copies.lock:
            self._refuse_if_banned(peer)
            ours = await self._copies.list_digests()
        differing_days = {
            day
            for day, digest in _digest_days(ours).items()
            if day >= summary.since and summary.days.get(day) != digest
        }
        names = sorted(name for name in ours if day_of(name) in differing_days)[-MAX_LISTED:]
        latest = max(self._ledger.freeze_unsaved().items(), default=None)
        unsaved = SheetRows(*latest) if latest else None
        return Differences({name: ours[name] for name in names}, unsaved)

    async def _serve_fetch(self, peer: str, request: SheetNames) -> Sheets:
        async with self._copies.lock:
            self._refuse_if_banned(peer)
            return Sheets(await self._copies.read_named(request.names))

    def _refuse_if_banned(self, peer: str) -> None:
        if peer in self._cluster.banned:
            raise CallFailed("banned", "this machine was kicked out of the cluster")


def _digest_days(digests: Mapping[str, int]) -> dict[str, int]:
    days: defaultdict[str, int] = defaultdict(int)
    for name, digest in digests.items():
        days[day_of(name)] ^= digest
    return dict(days)
