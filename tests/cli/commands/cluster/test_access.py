"""`pxd cluster-key rotate` and `pxd kick`, against a served fake daemon."""

import json
from pathlib import Path

import pytest

from tests.api.fakes import PEERS, LiveServer
from tests.cli.tools import pxd, write_daemon_file


@pytest.fixture(autouse=True)
def instance(server: LiveServer, default_instance: Path) -> None:
    write_daemon_file(default_instance, server.url)


def test_rotate_prints_grace_period_confirmations_and_ticket_hint(server: LiveServer) -> None:
    result = pxd("cluster-key", "rotate")
    assert result.exit_code == 0, result.stderr
    assert server.daemon.replicated_state.grace == 86400
    assert "still works for 24 h" in result.stdout
    assert "`pxd ticket` prints a new one" in result.stdout
    assert f"Not confirmed yet by carl ({PEERS['carl']})" in result.stdout
    assert "1 other machine confirmed it" in result.stdout


def test_rotate_with_grace_0_says_the_old_key_no_longer_works(server: LiveServer) -> None:
    result = pxd("cluster-key", "rotate", "--grace", "0")
    assert server.daemon.replicated_state.grace == 0
    assert "no longer works" in result.stdout
    assert "with `--join`" in result.stdout


def test_rotate_json_has_generation_grace_and_confirmations() -> None:
    content = json.loads(pxd("cluster-key", "rotate", "--json", "--grace", "2m").stdout)
    assert (content["generation"], content["grace"]) == (1, 120)
    assert content["confirmations"]["unconfirmed"] == [{"id": PEERS["carl"], "name": "carl"}]


def test_rotate_refuses_a_grace_over_30_days() -> None:
    result = pxd("cluster-key", "rotate", "--grace", "31d")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "between 0 and 30 days" in result.stderr


def test_rotate_refuses_a_negative_grace() -> None:
    result = pxd("cluster-key", "rotate", "--grace=-1h")
    assert result.exit_code == 2
    assert "--grace: '-1h' is not a duration" in result.stderr


def test_kick_bans_a_machine_and_lists_it_until_undo(server: LiveServer) -> None:
    assert "No machine is banned" in pxd("kick", "--list").stdout
    kicked = pxd("kick", "ben")
    assert kicked.exit_code == 0, kicked.stderr
    assert f"ben ({PEERS['ben']}) is banned" in kicked.stdout
    assert f"carl ({PEERS['carl']}). They need a new ticket" in kicked.stdout
    assert not server.daemon.replicated_state.revokes_keys
    assert f"{PEERS['ben']}  ben  banned by {PEERS['anna']}" in pxd("kick", "--list").stdout
    listed = json.loads(pxd("kick", "--list", "--json").stdout)
    assert listed == {"bans": [{"id": PEERS["ben"], "name": "ben", "by": PEERS["anna"]}]}
    pardoned = pxd("kick", "--undo", "ben")
    assert "may join again, with a new ticket" in pardoned.stdout
    assert not server.daemon.replicated_state.bans


def test_kick_with_rotate_also_revokes_api_keys(server: LiveServer) -> None:
    result = pxd("kick", "--rotate", "ben")
    assert server.daemon.replicated_state.revokes_keys
    assert "no longer works" in result.stdout
    assert "next" not in result.stdout
    assert json.loads(pxd("kick", "--rotate", "--json", "ben").stdout)["rotation"]["grace"] == 0


def test_kick_refuses_the_own_or_an_unknown_machine() -> None:
    own = pxd("kick", "anna")
    assert (own.exit_code, own.stdout) == (1, "")
    assert "`pxd stop`" in own.stderr
    assert "no such machine: 'nobody'" in pxd("kick", "nobody").stderr


@pytest.mark.parametrize(
    "arguments",
    [[], ["ben", "--list"], ["ben", "--undo", "--rotate"], ["--list", "--undo"], ["--undo"]],
)
def test_kick_refuses_missing_or_conflicting_arguments(
    server: LiveServer, arguments: list[str]
) -> None:
    result = pxd("kick", *arguments)
    assert result.exit_code == 2
    assert not server.daemon.replicated_state.bans


def test_help_has_examples() -> None:
    shown = pxd("cluster-key", "rotate", "--help").stdout
    assert "pxd cluster-key rotate --grace 0" in shown
    assert "rotate" in pxd("cluster-key", "--help").stdout
