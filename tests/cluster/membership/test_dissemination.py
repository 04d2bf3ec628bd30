import math

import msgspec
import pytest

from pxd.cluster.membership.dissemination import RETRANSMISSIONS, BroadcastQueue
from pxd.cluster.membership.messages import MAX_MESSAGE, Claim, SignedRecord
from pxd.cluster.records import NodeRecord
from pxd.cluster.reports import StageReport
from tests.support.signers import signed

pytestmark = pytest.mark.slow


def record(node: str, version: int = 0, padding: int = 0) -> SignedRecord:
    stage = StageReport(model="m", pipeline="p", start=0, end=1, state="failed", reason="x" * 1800)
    stages = (stage,) * (padding // len(msgspec.msgpack.encode(stage)))
    return signed(NodeRecord(id=node, name=node, incarnation=1, version=version, stages=stages))


def others(count: int) -> list[str]:
    return [f"peer{i}" for i in range(count)]


def test_update_retransmissions_scale_with_log_of_cluster_size() -> None:
    queue = BroadcastQueue()
    queue.push_record(record("a"))
    told = [peer for peer in others(99) if queue.take(peer, others(99)).records]
    assert len(told) == RETRANSMISSIONS * math.ceil(math.log10(101))
    assert not queue


def test_in_a_small_cluster_everybody_gets_an_update_once() -> None:
    queue = BroadcastQueue()
    queue.push_record(record("a"), "peer0")
    assert not queue.take("peer0", others(3)).records
    assert queue.take("peer1", others(3)).records
    assert not queue.take("peer1", others(3)).records
    assert queue.take("peer2", others(3)).records
    assert not queue


def test_the_owner_is_not_sent_its_own_record() -> None:
    queue = BroadcastQueue()
    queue.push_record(record("peer0"))
    assert not queue.take("peer0", others(9)).records


def test_a_newer_update_of_a_node_replaces_older() -> None:
    queue = BroadcastQueue()
    queue.push_record(record("a", 1))
    queue.push_record(record("a", 2))
    queue.push_claim(Claim("a", "suspect", 1, "x"))
    queue.push_claim(Claim("a", "suspect", 1, "y"))
    updates = queue.take("peer0", others(9))
    assert updates.records == (record("a", 2),)
    assert updates.claims == (Claim("a", "suspect", 1, "y"),)


def test_a_new_incarnation_makes_claims_about_the_old_one_void() -> None:
    queue = BroadcastQueue()
    queue.push_claim(Claim("a", "suspect", 0, "x"))
    queue.push_record(record("a"))
    assert not queue.take("peer0", others(9)).claims


def test_updates_exceeding_max_message_go_in_a_later_message() -> None:
    queue = BroadcastQueue()
    for name in "abc":
        queue.push_record(record(name, padding=28_000))
    told: list[str] = []
    for peer in others(2):
        updates = queue.take(peer, others(9))
        assert len(msgspec.msgpack.encode(updates)) <= MAX_MESSAGE
        told += [r.node for r in updates.records]
    assert set(told) == {"a", "b", "c"}


def test_take_prefers_the_least_sent_update(monkeypatch: pytest.MonkeyPatch) -> None:
    queue = BroadcastQueue()
    queue.push_record(record("old", padding=28_000))
    queue.push_record(record("older", padding=28_000))
    assert [r.node for r in queue.take("peer0", others(9)).records] == ["older", "old"]
    queue.push_record(record("new", padding=28_000))
    monkeypatch.setattr("pxd.cluster.membership.dissemination.MAX_UPDATE_BYTES", 40_000)
    assert [r.node for r in queue.take("peer1", others(9)).records] == ["new"]


def test_discard_removes_a_nodes_queued_record_and_claim() -> None:
    queue = BroadcastQueue()
    queue.push_record(record("a"))
    queue.push_claim(Claim("a", "left", 1, "a"))
    queue.discard("a")
    assert not queue


def test_large_backlog_is_fully_sent_in_size_limited_messages() -> None:
    queue = BroadcastQueue()
    for index in range(3000):
        queue.push_record(record(f"n{index}"), "source")
    told: set[str] = set()
    for step in range(3000):
        updates = queue.take(f"peer{step}", others(9999))
        assert len(msgspec.msgpack.encode(updates)) <= MAX_MESSAGE
        told |= {r.node for r in updates.records}
        if not queue:
            break
    assert len(told) == 3000
    assert not queue


def test_an_update_that_all_have_is_not_sent() -> None:
    queue = BroadcastQueue()
    queue.push_record(record("a"), *others(3))
    queue.push_claim(Claim("b", "suspect", 1, "x"), *others(3))
    assert not queue.take("peer1", others(3)).records
    assert not queue
