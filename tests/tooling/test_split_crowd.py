"""The crowd of `scripts/bench llama --split` is fair to llama.cpp, and counts tokens rightly."""

import re
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from pxd.bench.chat_stream import RequestFailed
from tests.checks.bench import split_crowd, split_servers, split_session
from tests.checks.bench.split_servers import RpcServer, WholeCopies


def test_llama_server_starts_with_as_many_slots_as_it_has_users(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(split_servers, "read_header", Mock())
    monkeypatch.setattr(split_session, "_wait_for_idle_cores", Mock())
    monkeypatch.setattr(split_session.Session, "time_load", lambda _, begin: begin())
    crowd = Mock(measure=AsyncMock(return_value={}))
    monkeypatch.setattr(split_crowd, "_Crowd", Mock(return_value=crowd))
    machines = [MagicMock(), MagicMock()]
    rpc = RpcServer(Path(), machines, "server", "rpc-server", count=1)
    copies = WholeCopies(Path(), machines, "server")
    slots = []
    for server in (rpc, copies):
        monkeypatch.setattr(server, "start", lambda s=server: slots.append(s.options.split()[1]))
        split_crowd.time_crowds({"pxd": server}, Mock(), split_crowd.TINY_CROWD, seed=0)
    assert slots == ["4", "16", "2", "8"]


def test_space_that_sentencepiece_adds_is_no_output_token() -> None:
    text = Mock(tokenize=lambda text: re.findall(r" ?\w+|\s", f" {text}"))
    counts = [split_session.Text.count_appended(text, piece) for piece in ("", " a", " b c")]
    assert counts == [0, 1, 2]


def make_crowd() -> split_crowd._Crowd:
    """Return two users who will send 20 measured requests, of 100 tokens in and 10 out."""
    text = Mock(words=["word"], tokenize=str.split, count_appended=lambda _: 1)
    size = split_crowd.CrowdSize(prompt=100, output=10, requests_per_user=1, min_requests=20)
    return split_crowd._Crowd(text, size, users=2, seed=0)


def test_steady_server_gets_its_true_throughput_and_latencies() -> None:
    """After a slow start, the server begins a response of ten tokens every second. The first token
    of request number `n` has waited `n` tenths of a second."""
    crowd = make_crowd()
    for warm_up, began_at in zip(crowd._warm_ups, (3.0, 50.0), strict=True):
        warm_up.arrivals = [(began_at, 1)]
    for number, exchange in enumerate(crowd._measured, start=1):
        first_at = 50.0 + number
        exchange.prompt_tokens = 100
        exchange.arrivals = [(first_at, 10)]
        exchange.timing = Mock(sent_at=first_at - number / 10, state="completed", tpot_s=0.05)
    expected = {"throughput": 10, "ttft": 1.05, "ttft95": 1.9, "tpot": 0.05}
    assert crowd._summarize() == pytest.approx(expected)


async def test_failed_requests_end_the_measurement_with_one_plain_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(split_crowd, "send_and_record", AsyncMock(side_effect=RequestFailed("no")))
    with pytest.raises(RequestFailed):
        await make_crowd().measure(Mock(urls=["http://127.0.0.1:1/v1"]))
