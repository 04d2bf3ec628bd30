"""Usage survives restarts, full disks and damaged files, and a copy of it counts once."""

import errno
import json
import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.admin.usage import exchange, files
from pxd.admin.usage.cluster_usage import ClusterUsage
from pxd.admin.usage.files import DAY_S, Counts, Sheet, SheetRow
from pxd.cluster.api_keys import ApiKey, ApiKeyTable, hash_secret
from pxd.serving.requests.generation import BudgetExceeded
from pxd.views.usage import list_usage_by_key, list_usage_warnings
from tests.serving.views import NOW, view
from tests.support.memory_network import MemoryHub

ONE = Counts(requests=1, input_tokens=10, cached_tokens=4, output_tokens=3)


def make_key(name: str, secret: str = "") -> ApiKey:
    return ApiKey(revoked=False, created=1, hash=hash_secret(secret or name), name=name, by="a")


class Nodes:
    def __init__(self, root: Path, nursery: trio.Nursery) -> None:
        self.root = root
        self.now = NOW
        self.copying = False
        self.clusters: dict = {}
        self.members: dict = {}
        self.keys = SimpleNamespace(api_keys=ApiKeyTable())
        self.usage: dict[str, ClusterUsage] = {}
        self._hub = MemoryHub()
        self._nursery = nursery
        self._running: dict[str, tuple[trio.CancelScope, trio.Event]] = {}

    async def start(self, *names: str) -> None:
        for name in names:
            await self._nursery.start(self._run, name)

    async def _run(self, name: str, task_status) -> None:
        network = self._hub.network(name)
        cluster = self.clusters[name] = view(name, self.members, clock=lambda: self.now)
        self.members[name].state = "alive"
        self.usage[name] = ClusterUsage(network, cluster, self.keys, self.root / name)
        ended = trio.Event()
        async with trio.open_nursery() as nursery:
            self._running[name] = nursery.cancel_scope, ended
            await nursery.start(network.run)
            nursery.start_soon(
                self.usage[name].run if self.copying else self.usage[name].ledger.run
            )
            for other in self.clusters.values():
                other.changed.notify()
            task_status.started()
        ended.set()

    async def stop(self, *names: str) -> None:
        for name in names:
            scope, ended = self._running.pop(name)
            scope.cancel()
            await ended.wait()
            self.members[name].state = "left"

    def request(self, node: str, key: ApiKey | None = None, model: str = "m") -> None:
        with self.usage[node].ledger.meter(key, model, lambda: ONE):
            pass

    async def count(self, node: str = "a") -> tuple[int, list[str]]:
        """Return the number of requests, and the machines that are missing."""
        report = await self.usage[node].report()
        return sum(row.requests for row in report.usage), [node.name for node in report.missing]


@pytest.fixture
async def nodes(tmp_path: Path, nursery: trio.Nursery) -> Nodes:
    nodes = Nodes(tmp_path, nursery)
    await nodes.start("a", "b")
    return nodes


async def test_total_survives_restarts_and_names_a_missing_machine(nodes: Nodes) -> None:
    for node in "aab":
        nodes.request(node)
    await nodes.stop("a", "b")
    await nodes.start("a")
    nodes.request("a")
    assert await nodes.count() == (3, ["b"])
    await nodes.start("b")
    [row] = (await nodes.usage["b"].report()).usage
    assert (row.requests, row.input_tokens, row.cached_tokens, row.output_tokens) == (4, 40, 16, 12)
    assert {path.stat().st_mode & 0o077 for path in nodes.root.rglob("*")} == {0}


async def test_running_request_is_saved_within_a_minute_and_split_at_midnight(
    nodes: Nodes, mock_clock: MockClock
) -> None:
    used = ONE
    with nodes.usage["a"].ledger.meter(None, "m", lambda: used):
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(60)
        while not files.read_sheets(nodes.root / "a", "").sheets:
            await trio.lowlevel.checkpoint()
        nodes.now += DAY_S
        used += Counts(output_tokens=5)
    rows = (await nodes.usage["a"].report()).usage
    assert [(row.day, row.requests, row.output_tokens) for row in rows] == [
        ("2027-01-15", 1, 3),
        ("2027-01-16", 0, 5),
    ]


async def test_copied_data_directory_counts_once(nodes: Nodes) -> None:
    nodes.request("a")
    await nodes.usage["a"].ledger._save()
    shutil.copytree(nodes.root / "a", nodes.root / "copy")
    nodes.request("a")
    await nodes.start("copy")
    nodes.request("copy")
    assert await nodes.count() == await nodes.count("copy") == (3, [])


@pytest.mark.parametrize("content", [b"", b'{"format":1,"ro', b'{"format":2,"rows":[]}'])
async def test_unreadable_file_is_named_and_kept_and_loses_nothing_else(
    nodes: Nodes, content: bytes
) -> None:
    nodes.request("a")
    await nodes.stop("a")
    damaged = nodes.root / "a" / files.make_sheet_name("2027-01-15")
    damaged.write_bytes(content)
    await nodes.start("a")
    nodes.request("a")
    await nodes.usage["a"].ledger._save()
    assert await nodes.count() == (2, ["a"])
    assert damaged.name in (await nodes.usage["b"].report()).missing[0].reason
    assert damaged.read_bytes() == content


async def test_first_format_opens(nodes: Nodes) -> None:
    counts = {"requests": 7, "input_tokens": 70, "cached_tokens": 20, "output_tokens": 9}
    row = {"key_id": "ab" * 16, "key": "laura", "model": "demo", "counts": counts}
    (nodes.root / "a").mkdir()
    path = nodes.root / "a/2026-03-01-0123456789abcdef.json"
    path.write_text(json.dumps({"format": 1, "rows": [row]}))
    [read] = (await nodes.usage["a"].report()).usage
    assert (read.day, read.key, read.model) == ("2026-03-01", "laura", "demo")
    assert {name: getattr(read, name) for name in counts} == counts
    assert not (await nodes.usage["a"].report(only_recent=True)).usage


async def test_full_disk_is_reported_and_loses_nothing(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(files, "write_atomically", fail)
        for _ in range(2):
            nodes.request("a")
            await nodes.usage["a"].ledger._save()
            nodes.now += DAY_S
        [warning] = (await nodes.usage["b"].report()).warnings
        assert "No space left" in warning
        assert await nodes.count("b") == (2, [])
    await nodes.stop("a")
    await nodes.start("a")
    assert await nodes.count() == (2, [])


async def test_many_long_names_are_counted_within_the_limit_on_disk(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "MAX_SHEET_BYTES", 8192)
    monkeypatch.setattr(files, "MAX_TOTAL_BYTES", 50_000)
    for day in range(6):
        nodes.now += DAY_S
        for number in range(8):
            nodes.request("a", make_key(f"{number}\n"), '\x01"/' * 170)
        await nodes.usage["a"].ledger._save()
        assert sum(path.stat().st_size for path in (nodes.root / "a").iterdir()) <= 50_000
        rows = (await nodes.usage["b"].report()).usage
        assert [row.day for row in rows].count(f"2027-01-{16 + day}") == 8
    assert rows[0].day > "2027-01-16"


async def test_key_made_again_under_its_name_is_counted_apart(nodes: Nodes) -> None:
    keys = [make_key("laura", secret) for secret in "xyz"]
    nodes.keys.api_keys = ApiKeyTable((replace(keys[1], revoked=True), keys[2]))
    for count, key in enumerate(keys, start=1):
        for _ in range(count):
            nodes.request("b", key)
    totals = list_usage_by_key((await nodes.usage["a"].report()).usage)
    assert [(line.key.partition("~")[0], line.counts[0]) for line in totals] == [
        ("laura", "3"),
        ("laura (revoked)", "2"),
        ("laura (revoked)", "1"),
    ]


async def test_member_that_sends_pages_without_end_is_named(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = files.SheetPage(sheets={}, unreadable=(), last=files.make_sheet_name("2026-01-01"))
    read = AsyncMock(return_value=page)
    monkeypatch.setattr(nodes.usage["b"].ledger, "read", read)
    nodes.request("a")
    assert await nodes.count() == (1, ["b"])
    assert read.await_count == files.MAX_PAGES


@pytest.fixture
async def copying(tmp_path: Path, nursery: trio.Nursery) -> Nodes:
    nodes = Nodes(tmp_path, nursery)
    nodes.copying = True
    await nodes.start("a", "b")
    return nodes


async def wait_for_count(nodes: Nodes, node: str, count: int) -> None:
    with trio.fail_after(600):
        while (await nodes.count(node))[0] != count:
            await trio.sleep(5)


async def test_usage_outlives_its_machine_and_reaches_one_that_never_met_it(
    copying: Nodes, clock: MockClock
) -> None:
    copying.request("b")
    copying.request("b")
    await trio.sleep(1)
    await copying.stop("b", "a")
    shutil.rmtree(copying.root / "b")
    await copying.start("a", "c")
    await wait_for_count(copying, "c", 2)
    await copying.stop("a")
    report = await copying.usage["c"].report()
    assert [(node.name, node.counted_until) for node in report.missing] == [("a", None), ("b", NOW)]
    assert "last known request, at 2027-01-15 08:00 UTC" in list_usage_warnings(report)[1]
    del copying.members["b"]
    assert await copying.count("c") == (2, ["a"])


async def test_lost_cast_is_repaired(
    copying: Nodes, clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    await trio.sleep(1)
    monkeypatch.setattr(copying.usage["b"]._network, "cast", lambda *_: None)
    copying.request("b")
    await trio.sleep(60)
    await copying.stop("b")
    assert await copying.count() == (1, ["b"])


async def test_member_can_neither_lower_counts_nor_fill_the_disk(
    copying: Nodes, clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "MAX_COPY_BYTES", files.MAX_SHEET_BYTES + 5 * files.BLOCK_BYTES)
    copying.request("a")
    [name] = copying.usage["a"].ledger.freeze_unsaved()
    all_cached = Sheet(rows=(SheetRow("", "", "m", Counts(9, 99, 99, 0)),))
    days = [f"2026-01-{day}" for day in range(10, 30)] + ["2099-01-01"]
    for forged in (name, *map(files.make_sheet_name, days)):
        rows = exchange.SheetRows(forged, all_cached)
        await copying.usage["b"]._network.call("a", exchange.ANNOUNCE, rows, timeout=5)
    await copying.stop("a")
    assert len(files.list_sheets(copying.root / "a" / files.COPIES)) == 5
    await copying.start("a")
    today = (await copying.usage["a"].report()).usage[-1]
    assert (today.day, today.input_tokens, today.cached_tokens) == ("2027-01-15", 10, 4)


async def test_casts_of_a_busy_node_stay_bounded_with_100_machines(
    copying: Nodes, clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(98):
        view(f"n{number}", copying.members)
    casts = []
    monkeypatch.setattr(copying.usage["a"]._network, "cast", lambda *args: casts.append(args[2]))
    for number in range(20):
        copying.request("a", make_key(str(number)))
        await trio.sleep(0.5)
    assert 99 <= len(casts) <= 10 * exchange.CASTS_PER_S + 99
    assert max(len(cast.sheet.rows) for cast in casts) <= 10


async def test_budget_holds_on_all_members_until_midnight_also_after_a_restart(
    copying: Nodes,
    clock: MockClock,
) -> None:
    key = replace(make_key("ci"), tokens_per_day=2 * ONE.charged_tokens)
    copying.request("a", key)
    await trio.sleep(1)
    copying.usage["b"].require_budget(key)
    copying.request("b", key)
    await trio.sleep(1)
    await copying.stop("a", "b")
    await copying.start("a")
    with pytest.raises(BudgetExceeded) as refusal:
        copying.usage["a"].require_budget(key)
    copying.now += refusal.value.renews_in_s - 1
    with pytest.raises(BudgetExceeded):
        copying.usage["a"].require_budget(key)
    copying.now += 1
    copying.usage["a"].require_budget(key)


@pytest.mark.parametrize("days", [1, -1, 400])
@pytest.mark.parametrize("restarts", [False, True])
async def test_budget_survives_a_clock_that_is_wrong_for_a_while(copying, days, restarts, clock):
    key = replace(make_key("ci"), tokens_per_day=2 * ONE.charged_tokens)
    copying.request("a", key)
    copying.request("b", key)
    await trio.sleep(1)
    copying.now += days * 86400
    if restarts:
        await copying.stop("a")
        await copying.start("a")
    copying.usage["a"].require_budget(key)
    copying.request("a")
    copying.now -= days * 86400
    with pytest.raises(BudgetExceeded):
        copying.usage["a"].require_budget(key)


async def test_damaged_copy_is_reported_once_no_member_has_its_sheet(copying, clock):
    key = make_key("ci")
    copying.request("b", key)
    await trio.sleep(120)
    [copy] = (copying.root / "a/copies").iterdir()
    copy.write_bytes(b"\0" * 100)
    assert (await copying.usage["a"].report()).warnings == []
    await copying.stop("b")
    copy.write_bytes(b"\0" * 100)
    [warning] = (await copying.usage["a"].report()).warnings
    assert f"usage/copies/{copy.name}" in warning
    assert (await copying.usage["a"].report_of_key(key)).warnings
