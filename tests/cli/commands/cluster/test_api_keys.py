"""`pxd key`, and a command that needs a key, against a served fake daemon."""

import json
from pathlib import Path

import pytest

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
