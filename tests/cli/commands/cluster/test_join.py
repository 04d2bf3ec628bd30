"""`pxd join` and `pxd invite`, against a fake daemon; tests/e2e/test_joining.py has real ones."""

from pathlib import Path

import msgspec
import pytest

from pxd.api_types.status import ClusterStatus
from pxd.cli import detach, progress
from pxd.cli.commands.cluster import invite
from pxd.identity import Ticket
from pxd.p2p.discovery import find_inviter
from pxd.p2p.discovery.find_inviter import NoTicket
from tests.api.fakes import LiveServer
from tests.cli.tools import pxd, write_daemon_file

TICKET = Ticket(b"k" * 32, ())


def leave_alone(server: LiveServer) -> ClusterStatus:
    """Take all other nodes out of the cluster; returns how it was."""
    before = server.daemon.cluster
    alone = [node for node in before.nodes if node.name == "anna"]
    server.daemon.cluster = msgspec.structs.replace(before, nodes=alone, hints=["a firewall"])
    return before


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """What members are asked; they give the ticket for one code."""
    asked: list[object] = []

    async def find_ticket(code: str, at: tuple[str, int] | None) -> tuple[str, list[str]]:
        asked.append((code, at))
        if code != "482190371":
            raise NoTicket("the code is wrong")
        return str(TICKET), ["10.0.0.9"]

    monkeypatch.setattr(find_inviter, "find_ticket", find_ticket)
    return asked


def test_join_by_code_or_ticket_moves_a_running_node_to_the_cluster(
    server: LiveServer,
    default_instance: Path,
    asked: list[object],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    write_daemon_file(default_instance, server.url)
    together, join = leave_alone(server), server.daemon.join

    async def joined(ticket: Ticket) -> None:
        await join(ticket)
        server.daemon.cluster = together

    monkeypatch.setattr(server.daemon, "join", joined)
    result = pxd("join", "482", "190 371", "--at", "192.0.2.7")
    assert result.exit_code == 0, result.stderr
    assert asked == [("482190371", ("192.0.2.7", 8471))]
    assert server.daemon.joined == TICKET
    assert "Joined the cluster with ben" in result.stdout
    assert "pxd service install" in result.stdout
    assert "warning: 10.0.0.9" in result.stderr

    leave_alone(server)
    ticket = Ticket(b"o" * 32, ())
    assert pxd("join", str(ticket)).exit_code == 0
    assert (server.daemon.joined, len(asked)) == (ticket, 1)


def test_join_refuses_before_using_the_code_if_already_in_a_cluster(
    server: LiveServer, default_instance: Path, asked: list[object]
) -> None:
    write_daemon_file(default_instance, server.url)
    result = pxd("join", "482190371")
    assert result.exit_code == 1
    assert "already in a cluster with ben" in result.stderr
    assert not asked


def test_join_with_a_wrong_code_starts_no_node_and_saves_no_config(
    asked: list[object], default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(detach.subprocess, "Popen")
    assert pxd("join", "482190371", "--memory", "much").exit_code == 2
    result = pxd("join", "111-111-111", "--at", "::1", "--memory", "0")
    assert not (default_instance / "config.toml").exists()
    assert (result.exit_code, result.stdout) == (1, "")
    assert "could not join: the code is wrong" in result.stderr
    assert asked == [("111111111", ("::1", 8471))]


@pytest.mark.parametrize("arguments", [["48219037"], ["48219037x"], ["482190371", "--at", ":1"]])
def test_join_refuses_a_malformed_code_or_address(
    asked: list[object], arguments: list[str]
) -> None:
    assert pxd("join", *arguments).exit_code == 2
    assert not asked


def test_join_exits_1_with_a_hint_if_no_peer_connects(
    server: LiveServer,
    default_instance: Path,
    asked: list[object],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(progress, "CONNECT_TIMEOUT_S", 0.0)
    monkeypatch.setattr(progress, "GIVE_UP_AFTER_S", 0.0)
    write_daemon_file(default_instance, server.url)
    leave_alone(server)
    result = pxd("join", "482190371")
    assert result.exit_code == 1
    assert "any other machine yet. It will keep trying: a firewall" in result.stderr


def test_invite_prints_the_code_and_reports_expiry_or_wrong_attempts(
    server: LiveServer, default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_daemon_file(default_instance, server.url)
    assert '"code": "482190371"' in pxd("invite", "--json").stdout
    for state, words in (
        ("expired", "the code expired"),
        ("void", "wrong attempts from 10.0.0.9"),
    ):
        monkeypatch.setattr(
            server.daemon,
            "invited",
            lambda state=state: invite.InvitationStatus("482190371", state, 0.0, "", ("10.0.0.9",)),
        )
        result = pxd("invite")
        assert result.exit_code == 1
        assert "pxd join 482-190-371" in result.stdout
        assert words in result.stderr
