"""API keys as they come from files."""

import pytest

from pxd.cli.find_daemon import DaemonAddress
from pxd.cli.http_client import build_auth_headers
from pxd.cli.options import UsageError

DAEMON = DaemonAddress("http://127.0.0.1:8470")


def test_key_from_a_windows_file_is_sent_clean(monkeypatch):
    monkeypatch.setenv("PXD_API_KEY", "\ufeffpxd-secret\r")
    assert build_auth_headers(DAEMON)["Authorization"] == "Bearer pxd-secret"


def test_damaged_key_is_refused_without_showing_it(monkeypatch):
    monkeypatch.setenv("PXD_API_KEY", "pxd-secret\r\nsecond line")
    with pytest.raises(UsageError, match="PXD_API_KEY has a space") as error:
        build_auth_headers(DAEMON)
    assert "secret" not in str(error.value)
