"""Sums the usage that all members have counted, for `pxd key usage` and the page."""

from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, Literal, Protocol

import msgspec
import trio

from pxd.admin.usage.budgets import Spending, find_next_day
from pxd.admin.usage.copies import SheetCopies
from pxd.admin.usage.exchange import SheetExchange
from pxd.admin.usage.files import (
    COPIES,
    DAY_S,
    MAX_PAGES,
    Counts,
    Sheet,
    SheetPage,
    day_of,
    format_day,
    read_days,
)
from pxd.admin.usage.ledger import UsageLedger
from pxd.api_types.usage import RECENT_DAYS, KeyBudget, MissingNode, UsageReport, UsageRow
from pxd.bounds import Reason
from pxd.cluster.api_keys import ApiKey, ApiKeyTable
from pxd.p2p.network import CallFailed, CallTimeout, Method, Network
from pxd.serving.cluster_state.ask_members import ask_members, name_machines
from pxd.serving.cluster_state.view import Cluster
from pxd.views.formats import format_list

PAGE_TIMEOUT_S = 5.0
NODE_TIMEOUT_S = 30.0
"""For all pages of one node."""

KeyState = Literal["valid", "expired", "revoked"]


class UsageQuery(msgspec.Struct, frozen=True):
    after: Annotated[str, msgspec.Meta(max_length=64)]
    """The name of a sheet, or a day, which sorts before all of its sheets."""


class UsageAnswer(msgspec.Struct, frozen=True):
    page: SheetPage
    save_error: Reason


READ_USAGE: Method[UsageQuery, UsageAnswer] = Method(
    "usage.read", UsageQuery, UsageAnswer, limit=256
)


class KeyHolder(Protocol):
    api_keys: ApiKeyTable


class ClusterUsage:
    """Serves this node's `ledger` to members, and asks them for theirs. Where a member gives no
    answer, or is gone for good, the copies of its sheets stand in."""

    def __init__(
        self, network: Network, cluster: Cluster, keys: KeyHolder, directory: Path
    ) -> None:
        self._copies = SheetCopies(directory)
        self.ledger = UsageLedger(
            directory, cluster.me, cluster.now, self._copies.on_own_sheet_saved
        )
        self._exchange = SheetExchange(network, cluster, self.ledger, self._copies)
        self._network = network
        self._cluster = cluster
        self._keys = keys
        self._one_read = trio.Lock()
        """Keeps members from using up this node's threads."""
        network.serve(READ_USAGE, self._serve)
        self._directory = directory
        self._load_spending()

    def _load_spending(self) -> None:
        """Read today's sheets. This blocks, as no request may be admitted before it ends."""
        today = format_day(self._cluster.now())
        spending = self.ledger.spending
        spending.begin(today)
        own = [*read_days(self._directory, today, today), *self.ledger.freeze_unsaved().items()]
        copies = [*read_days(self._directory / COPIES, today, today), *self._copies.unsaved.items()]
        for is_own, sheets in ((True, own), (False, copies)):
            for name, sheet in _keep_readable(sheets):
                spending.observe(name, sheet.rows, is_own=is_own)

    def _get_spending(self) -> Spending:
        """Return today's sums. They follow the clock both ways, as it may have been corrected."""
        if self.ledger.spending.day != format_day(self._cluster.now()):
            self._load_spending()
        return self.ledger.spending

    def require_budget(self, key: ApiKey | None) -> None:
        """Raise `BudgetExceeded` if the key has used up today's tokens, on all members together."""
        self._get_spending().require_budget(key, self._cluster.now())

    def _list_budgets(self) -> list[KeyBudget]:
        now = self._cluster.now()
        return [
            KeyBudget(
                key=key.name,
                key_id=key.id,
                tokens_per_day=key.tokens_per_day or None,
                spent_today=self._get_spending().spent_by(key),
                renews_at=find_next_day(now),
                max_tokens=key.max_tokens or None,
            )
            for key in self._keys.api_keys.valid_keys(now)
            if key.tokens_per_day or key.max_tokens
        ]

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.ledger.run)
            nursery.start_soon(self._exchange.run)

    @asynccontextmanager
    async def changing_cluster(self) -> AsyncIterator[None]:
        """Let the block move sheets away, as `KeyChange` does, without memory bringing any back."""
        await self.ledger.close_sheet()
        async with self._copies.lock:
            await self._copies.save()
            try:
                yield
            finally:
                self._copies.reset()
                self._load_spending()

    async def report(self, *, only_recent: bool = False) -> UsageReport:
        """Return the usage of all days, or of the last `RECENT_DAYS`."""
        cluster = self._cluster
        now = cluster.now()
        recent_since = _find_recent_since(now)
        since = recent_since if only_recent else ""
        answers, missing = await ask_members(cluster, lambda node: self._read_node(node, since))
        names = name_machines(cluster)
        warnings = []
        async with self._copies.lock:
            copies = await self._copies.read_since(since)
        sheets = _keep_readable(copies)
        missing = [_add_counted_until(node, sheets) for node in missing]
        for node, node_answers in answers.items():
            name = names.get(node, node)
            sheets += [item for answer in node_answers for item in answer.page.sheets.items()]
            unreadable = [file for answer in node_answers for file in answer.page.unreadable]
            if unreadable:
                paths = format_list(f"usage/{file}" for file in unreadable)
                reason = f"cannot read {paths} in its data directory (damaged, or from a newer pxd)"
                missing.append(MissingNode(id=node, name=name, reason=reason))
            if error := node_answers[-1].save_error:
                warnings.append(
                    f"{name} cannot save its latest counts ({error}), so a restart would lose them"
                )
        if lost := _list_lost([*copies, *sheets]):
            paths = format_list(f"usage/{COPIES}/{file}" for file in lost)
            warnings.append(
                f"{cluster.record.name} cannot read {paths} in its data directory (damaged, or "
                "from a newer pxd), so the counts of a machine that is gone may be missing"
            )
        key_states = _find_key_states(self._keys.api_keys, now)
        rows = await trio.to_thread.run_sync(sum_sheets, sheets, key_states)
        return UsageReport(
            usage=rows,
            recent_since=recent_since,
            missing=missing,
            warnings=warnings,
            budgets=self._list_budgets(),
        )

    async def report_of_key(self, key: ApiKey) -> UsageReport:
        """Return one key's usage of the last `RECENT_DAYS`. Any key may ask for that, so it comes
        from this node's sheets and copies, and costs other members nothing."""
        cluster = self._cluster
        now = cluster.now()
        since = _find_recent_since(now)
        unsaved = self.ledger.freeze_unsaved()
        found = await trio.to_thread.run_sync(read_days, self._directory, since)
        found += unsaved.items()
        async with self._copies.lock:
            found += await self._copies.read_since(since)
        sheets = _keep_readable(found)
        warning = f"{cluster.record.name} cannot read some of its files, so counts may be missing"
        own = ((name, sheet.only_key(key.id)) for name, sheet in sheets)
        key_states = _find_key_states(self._keys.api_keys, now)
        rows = await trio.to_thread.run_sync(sum_sheets, own, key_states)
        online = {record.id for record in cluster.live_records()}
        missing = [
            _add_counted_until(MissingNode(id=node, name=name, reason="is offline"), sheets)
            for node, name in name_machines(cluster).items()
            if node not in online
        ]
        return UsageReport(
            usage=rows,
            recent_since=since,
            missing=missing,
            warnings=[warning] if _list_lost(found) else [],
            budgets=[budget for budget in self._list_budgets() if budget.key_id == key.id],
        )

    async def _read_node(self, node: str, since: str) -> list[UsageAnswer]:
        answers: list[UsageAnswer] = []
        after: str | None = since
        with trio.move_on_after(NODE_TIMEOUT_S):
            while after is not None:
                if len(answers) == MAX_PAGES:
                    raise CallFailed("bad-response", "it has sent more usage than pxd keeps")
                query = UsageQuery(after)
                answer = await self._network.call(node, READ_USAGE, query, timeout=PAGE_TIMEOUT_S)
                answers.append(answer)
                after = answer.page.last
            return answers
        raise CallTimeout(f"{node} has not sent its usage within {NODE_TIMEOUT_S:g} s")

    async def _serve(self, _peer: str, query: UsageQuery) -> UsageAnswer:
        save_error = self.ledger.save_error or self._copies.save_error
        try:
            async with self._one_read:
                return UsageAnswer(await self.ledger.read(query.after), save_error)
        except OSError as error:
            raise CallFailed("storage", f"cannot read its usage: {error.strerror}") from error


def _keep_readable(sheets: Iterable[tuple[str, Sheet | None]]) -> list[tuple[str, Sheet]]:
    return [(name, sheet) for name, sheet in sheets if sheet]


def _list_lost(sheets: Sequence[tuple[str, Sheet | None]]) -> list[str]:
    """Name the sheets of which no version is readable."""
    return sorted({name for name, _ in sheets} - {name for name, sheet in sheets if sheet})


def _find_recent_since(now: float) -> str:
    return format_day(now - (RECENT_DAYS - 1) * DAY_S)


def _add_counted_until(node: MissingNode, sheets: Iterable[tuple[str, Sheet]]) -> MissingNode:
    times = (sheet.counted_at for _, sheet in sheets if sheet.writer == node.id)
    return msgspec.structs.replace(node, counted_until=max(times, default=None))


def _find_key_states(table: ApiKeyTable, now: float) -> dict[str, KeyState]:
    """Return the states of the keys that are not revoked, by their ids."""
    states: dict[str, KeyState] = {key.id: "expired" for key in table.entries if not key.revoked}
    for key in table.valid_keys(now):
        states[key.id] = "valid"
    return states


def sum_sheets(
    sheets: Iterable[tuple[str, Sheet]], key_states: Mapping[str, KeyState]
) -> list[UsageRow]:
    """Sum the sheets by day, key and model. A sheet that several nodes have counts once."""
    latest: dict[str, Sheet] = {}
    for name, sheet in sheets:
        latest[name] = latest[name].merge(sheet) if name in latest else sheet
    totals: defaultdict[tuple[str, str, str, str], Counts] = defaultdict(Counts)
    for name, sheet in latest.items():
        for row in sheet.rows:
            totals[day_of(name), row.key, row.key_id, row.model] += row.counts
    return [
        UsageRow(
            day=day,
            key=key or None,
            key_id=key_id or None,
            key_state=key_states.get(key_id, "revoked") if key_id else None,
            model=model,
            **msgspec.structs.asdict(totals[day, key, key_id, model]),
        )
        for day, key, key_id, model in sorted(totals)
    ]
