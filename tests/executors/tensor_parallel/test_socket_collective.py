import socket
import time
from concurrent.futures import ThreadPoolExecutor
from functools import reduce

import msgspec
import numpy as np
import pytest

from pxd.executors.tensor_parallel.collective import GroupBroken
from pxd.executors.tensor_parallel.socket_collective import SocketCollective
from tests.executors.tensor_parallel.loopback_group import group, links_of, on_all

ONES = np.ones(8, np.float32)


@pytest.mark.parametrize(
    ("nodes", "shape"), [("ab", (3, 1 << 20)), ("aa", (0, 4)), ("abca", (2, 5000)), ("a" * 8, (7,))]
)
def test_all_ranks_get_the_sum_in_rank_order(nodes: str, shape: tuple[int, ...]) -> None:
    own = np.random.default_rng(0).standard_normal((2, len(nodes), *shape), np.float32)
    with group(nodes) as ranks:
        found = on_all(ranks, lambda each: [each.all_reduce(turn[each.rank]) for turn in own])
    for totals in found:
        for total, turn in zip(totals.result(), own, strict=True):
            np.testing.assert_array_equal(total, reduce(np.add, turn), strict=True)


def test_messages_go_out_and_back_between_all_reduces() -> None:
    other, wake = socket.socketpair()
    with group("abc") as (first, second, third), other, wake:
        assert second.wait(seconds=0) is None
        wake.send(b"x")
        assert second.wait([other.fileno()]) is None
        first.send(b"one ", memoryview(b"step"))
        first.send(b"")
        for each in second, third:
            assert [(each.wait(), each.receive(0)) for _ in "12"] == [(0, b"one step"), (0, b"")]
        assert on_all((first, second, third), lambda e: e.all_reduce(ONES))[0].result()[0] == 3
        third.send(b"too long", to=0)
        assert first.wait() == 2
        with pytest.raises(GroupBroken, match="8 bytes; 7 are allowed"):
            first.receive(2, limit=7)


def test_ranks_that_are_out_of_step_get_no_sum() -> None:
    with group("ab") as ranks:
        found = on_all(ranks, lambda each: each.all_reduce(ONES[each.rank :]))
        assert all("out of step" in str(each.exception()) for each in found)
    with group("ab") as (first, second):
        first.send(ONES.data)
        with pytest.raises(GroupBroken, match="sent a message before all-reduce 1, not all-reduce"):
            second.all_reduce(ONES)


def test_one_failure_reaches_all_ranks() -> None:
    with group("abc") as (first, second, third):
        third.close()
        with pytest.raises(GroupBroken, match="lost the link to rank 2"):
            first.all_reduce(ONES[:1])
        for each in first, second:
            with pytest.raises(GroupBroken):
                each.all_reduce(ONES)


def test_waiting_for_a_silent_rank_ends_and_does_not_spin() -> None:
    with group("ab") as (first, _):
        first.timeout, began = 0.2, time.thread_time()
        with pytest.raises(GroupBroken, match=r"rank 1 was silent for 0\.2 s"):
            first.all_reduce(ONES)
        assert time.thread_time() - began < 0.05


def test_another_thread_can_abort() -> None:
    with group("ab") as (first, second), ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(first.all_reduce, ONES)
        assert second.wait() == 0
        first.abort("enough")
        assert str(waiting.exception(timeout=20)) == "enough"


@pytest.mark.parametrize("impostor", [0, 1])
def test_each_side_accepts_only_the_pinned_certificate(impostor: int) -> None:
    links, (foreign, rest) = links_of("ab"), links_of("cd")
    foreign.close()
    rest.close()
    spec = msgspec.structs.replace(
        links[impostor].spec, key=foreign.spec.key, certificate=foreign.spec.certificate
    )
    links[impostor] = links[impostor]._replace(spec=spec)
    ranks = [SocketCollective(*link, timeout=30) for link in links]
    found = on_all(ranks, SocketCollective.handshake)
    for each in ranks:
        each.close()
    assert "certificate verify failed" in str(found[1 - impostor].exception())
    assert isinstance(found[impostor].exception(), GroupBroken)
