import socket
import sys
from pathlib import Path

import pytest

from pxd.machine.process.notify import notify_systemd


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere the path is too long for a socket")
def test_notify_systemd_sends_the_message_to_notify_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        assert notify_systemd("READY=1\nSTATUS=up")
        assert manager.recv(100) == b"READY=1\nSTATUS=up"


@pytest.mark.parametrize("address", ["", "relative"])
def test_notify_systemd_returns_false_for_an_empty_or_relative_socket(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", address)
    assert not notify_systemd("READY=1")
