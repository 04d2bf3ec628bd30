"""Which commands send the user's key to which addresses. No test opens a connection."""

import pytest

from pxd.cli import http_client
from tests.cli.tools import pxd

MANAGING = [
    *("key create laura", "key set laura --parallel 1", "key list", "key revoke laura"),
    *("pin demo", "unpin demo", "stop demo", "pull demo", "pull demo --cancel", "rm demo"),
    *("set demo --temperature 1", "show", "show demo", "search", "search qwen"),
    *("requests", "cancel 1", "drain ben", "resume ben"),
    *("ticket", "invite", "open", "share", "kick ben", "forget ben", "stop", "doctor"),
]


@pytest.fixture
def sent(default_instance, monkeypatch):
    urls = []

    def record(daemon, *_):
        urls.append(daemon.url)
        raise http_client.DaemonUnreachable("nothing listens")

    monkeypatch.setattr(http_client, "_send_request", record)
    monkeypatch.setenv("PXD_API_KEY", "pxd-" + "s" * 43)
    return urls


@pytest.mark.parametrize("command", MANAGING)
def test_a_command_for_admins_sends_nothing_over_plain_http_to_another_machine(sent, command):
    result = pxd(*command.split(), "--node", "desk.invalid")
    assert (result.exit_code, sent) == (1, []), result.output


@pytest.mark.parametrize(
    ("command", "node"),
    [
        ("key list", "https://desk.invalid"),
        ("pin demo", "http://localhost:9"),
        ("drain ben", "http://[::1]:9"),
        ("key usage", "http://desk.invalid"),
        ("status", "http://desk.invalid"),
        ("list", "http://desk.invalid"),
    ],
)
def test_other_commands_and_private_addresses_get_the_key(sent, command, node):
    pxd(*command.split(), "--node", node)
    assert node in sent
