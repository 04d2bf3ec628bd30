"""Which daemon a command talks to."""

import os
from pathlib import Path

import pytest

from pxd.cli.find_daemon import (
    DaemonAddress,
    NoDaemon,
    NotRunning,
    RunsElsewhere,
    find_daemon,
    find_daemon_with_token,
    normalize_node_url,
    read_daemon_file,
)
from pxd.identity import IdentityError, lock_data_dir
from pxd.machine.process.notify import publish_daemon_address
from pxd.settings import DataFiles, default_data_dir
from tests.cli.tools import release_lock, write_daemon_file


@pytest.mark.parametrize(
    ("node", "url"),
    [
        ("http://127.0.0.1:8470", "http://127.0.0.1:8470"),
        ("http://127.0.0.1:8470/v1/", "http://127.0.0.1:8470"),
        ("https://ben.example", "https://ben.example"),
        ("https://ben.example/pxd/v1", "https://ben.example/pxd"),
        ("ben:8470", "http://ben:8470"),
        ("[::1]:8470", "http://[::1]:8470"),
    ],
)
def test_normalize_node_url_accepts_a_url_or_host_and_port(node: str, url: str) -> None:
    assert normalize_node_url(node) == url


@pytest.mark.parametrize("node", ["", "ftp://x", "http://", "x:99999", "x:0", "[::1:8470", ":80"])
def test_normalize_node_url_rejects_malformed_urls(node: str) -> None:
    with pytest.raises(NoDaemon, match="something like http://"):
        normalize_node_url(node)


def test_precedence_is_node_option_data_dir_pxd_node_then_default(
    tmp_path: Path, default_instance: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_daemon_file(default_instance, "http://127.0.0.1:1")
    write_daemon_file(tmp_path / "other", "http://127.0.0.1:2")
    assert find_daemon(None, None).url == "http://127.0.0.1:1"
    monkeypatch.setenv("PXD_NODE", "http://127.0.0.1:3")
    assert find_daemon(None, None) == DaemonAddress("http://127.0.0.1:3")
    assert find_daemon(None, tmp_path / "other").url == "http://127.0.0.1:2"
    assert find_daemon("http://127.0.0.1:4", tmp_path / "other").url == "http://127.0.0.1:4"


def test_missing_daemon_file_raises_not_running(default_instance: Path) -> None:
    with pytest.raises(NotRunning, match=f"--data-dir {default_instance}`"):
        find_daemon(None, None)


@pytest.mark.parametrize("content", [None, ""], ids=["living-process", "empty"])
def test_without_the_lock_any_daemon_file_reports_an_unexpected_exit(default_instance, content):
    write_daemon_file(default_instance, "http://127.0.0.1:1", os.getpid())
    release_lock(default_instance)
    if content is not None:
        (default_instance / "daemon.json").write_text(content)
    with pytest.raises(NotRunning, match="exited unexpectedly"):
        find_daemon(None, None)


@pytest.mark.parametrize("content", ["", "{}", '{"pid": "x", "http": 5, "started": 0}', "\x00"])
def test_corrupt_daemon_file_raises_no_daemon(default_instance: Path, content: str) -> None:
    write_daemon_file(default_instance, "http://127.0.0.1:1")
    (default_instance / "daemon.json").write_text(content)
    with pytest.raises(NoDaemon, match=r"cannot read .*json; restart"):
        find_daemon(None, None)


def test_find_daemon_falls_back_to_system_service_whose_token_needs_sudo(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is found where the user has no daemon, and only root gets its token."""
    monkeypatch.delenv("PXD_DATA_DIR")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path))
    service = DataFiles(tmp_path / "service")
    service.root.mkdir()
    monkeypatch.setattr("pxd.cli.find_daemon.SERVICE_ADDRESS", tmp_path / "daemon.json")
    monkeypatch.setattr("pxd.cli.find_daemon.SERVICE_DATA_DIR", tmp_path / "hidden")
    with pytest.raises(NotRunning):
        find_daemon(None, None)
    with (
        lock_data_dir(service.lock),
        publish_daemon_address(service, "http://127.0.0.1:1", "secret"),
    ):
        assert find_daemon(None, None) == DaemonAddress("http://127.0.0.1:1")
        assert (tmp_path / "daemon.json").stat().st_mode & 0o777 == 0o644
        with pytest.raises(NoDaemon, match="sudo"):
            find_daemon_with_token(None, None)
        monkeypatch.setattr("pxd.cli.find_daemon.SERVICE_DATA_DIR", service.root)
        assert find_daemon_with_token(None, None).token == "secret"
        write_daemon_file(default_data_dir(), "http://127.0.0.1:2")
        assert find_daemon(None, None).url == "http://127.0.0.1:2"


def test_data_dir_locked_by_another_host_gives_an_error_naming_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = DataFiles(tmp_path)
    monkeypatch.setattr("socket.gethostname", lambda: "desk")
    with lock_data_dir(files.lock):
        monkeypatch.setattr("socket.gethostname", lambda: "laptop")
        files.daemon.write_text(f'{{"http": "h:1", "pid": {os.getpid()}}}')
        assert read_daemon_file(tmp_path), "this machine was only renamed"
        files.daemon.write_text('{"http": "h:1", "pid": 1}')
        with pytest.raises(RunsElsewhere, match="pxd on desk"):
            read_daemon_file(tmp_path)
        with pytest.raises(IdentityError, match="pxd on desk"):
            lock_data_dir(files.lock)


def test_node_url_gets_the_default_port_only_without_a_scheme() -> None:
    assert normalize_node_url("[::1]") == "http://[::1]:8470"
    assert normalize_node_url("desk:80") == "http://desk:80"
    assert normalize_node_url("https://desk") == "https://desk"
