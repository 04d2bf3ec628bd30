"""The crowd of `scripts/bench llama --split` is fair to llama.cpp, and counts tokens rightly."""

import re
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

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


def test_space_that_sentencepiece_adds_is_no_output_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(split_session, "_get_text", lambda chunk: chunk)
    text = Mock(tokenize=lambda text: re.findall(r" ?\w+|\s", f" {text}"))
    counts = [split_session.Text.count_tokens(text, chunk) for chunk in ("", " a", " b c")]
    assert counts == [0, 1, 2]
