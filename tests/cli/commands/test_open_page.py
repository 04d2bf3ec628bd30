"""`pxd open` opens a link in the browser, or prints it where there is none."""

import webbrowser
from pathlib import Path

import httpx
import pytest

from tests.api.fakes import LiveServer
from tests.cli.tools import pxd, write_daemon_file


@pytest.mark.parametrize("has_browser", [True, False])
def test_open_passes_a_working_sign_in_link_through_a_private_file(
    server: LiveServer,
    default_instance: Path,
    monkeypatch: pytest.MonkeyPatch,
    has_browser: bool,
) -> None:
    write_daemon_file(default_instance, server.url)
    opened: list[str] = []

    def open_link(link: str) -> bool:
        opened.append(link)
        return has_browser

    monkeypatch.setenv("DISPLAY", ":0")
    monkeypatch.setattr(webbrowser, "open", open_link)
    result = pxd("open")
    assert result.exit_code == 0, result.stderr
    link = result.stdout.split()[-1]
    file = default_instance / "sign-in.html"
    assert opened == [file.as_uri()], "other users can read the browser's arguments"
    assert file.stat().st_mode & 0o777 == 0o600
    assert f'url={link}"' in file.read_text()
    assert ("Opened your browser" in result.stdout) == has_browser
    assert "set-cookie" in httpx.get(link).headers
