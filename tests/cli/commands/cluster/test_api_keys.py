"""`pxd key`, and a command that needs a key, against a served fake daemon."""

import json
from pathlib import Path

import pytest

from pxd.api_types.usage import MissingNode, UsageReport, UsageRow
from pxd.cli import output
from pxd.cli.commands.cluster import usage
from pxd.cli.http_client import Client
from tests.api.access.key_requests import chat
from tests.api.fakes import FakeDaemon, live_server
from tests.cli.tools import pxd, write_daemon_file


def test_created_key_in_pxd_api_key_grants_access_until_revoked(
    default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with live_server(FakeDaemon(http="0.0.0.0:0")) as server:
        write_daemon_file(default_instance, server.url)
        assert "No API keys" in pxd("key", "list").stdout
        made = pxd("key", "create", "laura", "--expires", "7d", "--models", "demo, acme/x")
        assert made.exit_code == 0, made.stderr
        assert "Not confirmed yet by carl" in made.stdout

        refused = pxd("status", "--node", server.url)
        assert refused.exit_code == 1
        assert "PXD_API_KEY" in refused.stderr
        monkeypatch.setenv("PXD_API_KEY", made.stdout.split()[0])
        assert pxd("status", "--node", server.url).exit_code == 0

        [listed] = json.loads(pxd("key", "list", "--json").stdout)
        assert listed["expires"] - listed["created"] == pytest.approx(7 * 86400, abs=1)
        assert "laura" in pxd("key", "list").stdout
        assert "no longer works" in pxd("key", "revoke", "laura").stdout
        assert pxd("status", "--node", server.url).exit_code == 1
        assert "there is no API key 'laura'" in pxd("key", "revoke", "laura").stderr


def test_unreachable_remote_node_error_suggests_pxd_share() -> None:
    result = pxd("status", "--node", "http://ben.invalid:8470")
    assert result.exit_code == 1
    assert "pxd share" in result.stderr


@pytest.mark.parametrize("options", [("--expires", "0"), ("--expires", "x"), ("--parallel", "-1")])
def test_key_create_refuses_invalid_expires_or_parallel(options: tuple[str, str]) -> None:
    assert pxd("key", "create", "laura", *options).exit_code == 2


def test_key_set_changes_only_the_named_limits_and_keeps_the_secret(default_instance: Path) -> None:
    def limits() -> tuple:
        [key] = json.loads(pxd("key", "list", "--json").stdout)
        return key["models"], key["parallel"], key["no_load"], bool(key["expires"])

    with live_server(FakeDaemon(http="0.0.0.0:0")) as server:
        write_daemon_file(default_instance, server.url)
        options = ("--models", "acme/x", "--no-load", "--expires", "1h")
        created = pxd("key", "create", "laura", *options)
        assert created.exit_code == 0, created.stderr
        secret = created.stdout.split()[0]
        assert chat(server, secret).status_code == 403

        assert "acme/x, if loaded" in pxd("key", "set", "laura", "--parallel", "3").stdout
        assert limits() == (["acme/x"], 3, True, True)
        pxd("key", "set", "laura", "--models", "all", "--load", "--expires", "never")
        assert limits() == ([], 3, False, False)
        assert chat(server, secret).status_code == 200

        assert pxd("key", "set", "laura").exit_code == 2
        assert pxd("key", "set", "laura", "--models", " ").exit_code == 2
        pxd("key", "revoke", "laura")
        assert "no API key 'laura'" in pxd("key", "set", "laura", "--expires", "1h").stderr


def test_usage_of_busy_keys_keeps_its_numbers_in_80_columns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    counts = {"requests": 12_345, "input_tokens": 987_654_321, "cached_tokens": 876_543_210}
    names = {"key": "k" * 64, "key_id": "1", "key_state": "valid", "model": "acme/" + "m" * 60}
    rows = [
        UsageRow(day=day, output_tokens=7_654_321, **counts, **names)
        for day in ("2026-01-01", "2027-01-04", "2027-01-05")
    ]
    missing = [MissingNode(id="b", name="ben", reason="is offline")]
    report = UsageReport(usage=rows, recent_since="2026-12-07", missing=missing, warnings=[])
    monkeypatch.setattr(Client, "control", lambda *_, **__: report)
    monkeypatch.setattr(usage, "screen_width", lambda: 80)
    monkeypatch.setattr(output, "screen_width", lambda: 80)
    result = pxd("key", "usage")
    assert result.stdout.count("12,345  987,654,321  876,543,210  7,654,321\n") == 2
    assert "24,690  1,975,308,642  1,753,086,420  15,308,642\n" in result.stdout
    assert "all days since 2026-01-01" in result.stdout
    assert "incomplete: ben is offline" in result.stderr
