"""Finds the daemon that a command talks to."""

import os
from contextlib import suppress
from pathlib import Path
from stat import S_ISREG
from typing import Annotated
from urllib.parse import SplitResult, quote, urlsplit

import msgspec

from pxd.cli.options import CommandError
from pxd.settings import (
    SERVICE_ADDRESS,
    SERVICE_DATA_DIR,
    SERVICE_UNIT,
    DataFiles,
    data_dir_option,
    default_data_dir,
    expand_home,
)
from pxd.wire import DECODE_ERRORS

FOR_ROOT = "pxd is installed as a system service; run this command with `sudo`"
_ON_ITS_MACHINE = "run this on its machine, as the user who started it, with --data-dir DIR"


class NoDaemon(CommandError):
    """No daemon can be addressed; the message says what to do."""


class NotRunning(NoDaemon):
    """No daemon runs with that data directory. `problem` says so without the remedy."""

    def __init__(self, problem: str, remedy: str, data_dir: Path) -> None:
        super().__init__(f"{problem}; {remedy}")
        self.problem, self.data_dir = problem, data_dir


class DaemonAddress(msgspec.Struct, frozen=True):
    """A daemon, as described by the file that it keeps in its data directory while it runs."""

    url: str = msgspec.field(name="http")
    pid: Annotated[int, msgspec.Meta(ge=1, lt=1 << 31)] | None = None
    """None if only the URL is known."""
    token: str = ""
    """The control token, for the daemon's own user; empty if only the URL is known."""
    api_key: str = ""
    """Not in the file: it is sent instead of that in PXD_API_KEY."""


def is_running(pid: int) -> bool:
    """Whether a process of that id exists and has not ended."""
    import psutil

    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def split_http_url(text: str) -> SplitResult | None:
    """Parse an HTTP or HTTPS URL, or HOST:PORT. None if it is neither."""
    try:
        parts = urlsplit(text if "://" in text else f"http://{text}")
        valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        return None
    return parts if valid else None


def as_url(node: str) -> str:
    """A base URL from a URL or HOST:PORT, with its path but for `/v1`. Raises `NoDaemon`."""
    parts = split_http_url(node)
    if parts is None:
        raise NoDaemon(
            f"{node!r} is not a valid node URL; expected something like http://127.0.0.1:8470"
        )
    return (
        f"{parts.scheme}://{parts.netloc}{quote(parts.path, '/%').rstrip('/').removesuffix('/v1')}"
    )


def find_daemon(node: str | None, data_dir: Path | None) -> DaemonAddress:
    """Try `--node`, `--data-dir`, PXD_NODE, PXD_DATA_DIR, the default instance and the machine's
    service in order.

    Raises `NoDaemon`.
    """
    if node is None and data_dir is None:
        node = os.environ.get("PXD_NODE") or None
    if node is not None:
        return DaemonAddress(as_url(node))
    try:
        return read_daemon_file(data_dir or data_dir_of_environment())
    except NotRunning:
        named = data_dir or os.environ.get("PXD_DATA_DIR")
        if named or not (service := _machine_service()):
            raise
        return service


def _machine_service() -> DaemonAddress | None:
    """The service that root installed here, if it runs; with its token if this is root."""
    try:
        found = msgspec.json.decode(SERVICE_ADDRESS.read_bytes(), type=DaemonAddress)
    except FileNotFoundError:
        return None
    return read_daemon_file(SERVICE_DATA_DIR) if os.access(SERVICE_DATA_DIR, os.R_OK) else found


def find_controlled(node: str | None, data_dir: Path | None) -> DaemonAddress:
    """Like `find_daemon`, but with the token for what only the daemon's user may do.

    A daemon named by its URL must be that of the data directory. Raises `NoDaemon`.
    """
    found = find_daemon(node, data_dir)
    if found.token:
        return found
    if not (node or data_dir or os.environ.get("PXD_NODE")):
        raise NoDaemon(FOR_ROOT)
    root = data_dir or data_dir_of_environment()
    try:
        known = read_daemon_file(root)
    except NoDaemon as error:
        raise NoDaemon(f"no control token for {found.url} ({error}); {_ON_ITS_MACHINE}") from error
    if known.url != found.url.replace("//localhost:", "//127.0.0.1:"):
        raise NoDaemon(f"{found.url} is not the node that uses {root}; {_ON_ITS_MACHINE}")
    return known


def data_dir_of_environment() -> Path:
    """Raises `NoHome` if neither the environment nor a home directory names one."""
    named = os.environ.get("PXD_DATA_DIR")
    return Path(named) if named else default_data_dir()


def local_data_dir(data_dir: Path | None) -> Path:
    """The data directory of this machine's node, whether or not that runs.

    Raises `NoDaemon` if it is that of the machine's service, and this user is not root.
    """
    own = expand_home(data_dir or data_dir_of_environment())
    if data_dir or os.environ.get("PXD_DATA_DIR") or not SERVICE_UNIT.exists():
        return own
    with suppress(NotRunning):
        read_daemon_file(own)
        return own
    if os.getuid() != 0:
        raise NoDaemon(FOR_ROOT)
    return SERVICE_DATA_DIR


def _is_own(path: Path) -> bool:
    """Whether this user wrote that file; in a shared directory others may have put theirs."""
    try:
        stat = path.lstat()
    except OSError:
        return False
    return stat.st_uid == os.getuid() and S_ISREG(stat.st_mode)


def read_daemon_file(data_dir: Path) -> DaemonAddress:
    """Raises `NotRunning` if there is no such file, and `NoDaemon` if it cannot be used."""
    files = DataFiles(data_dir)
    path = files.daemon_elsewhere if _is_own(files.daemon_elsewhere) else files.daemon
    start = f"pxd start{data_dir_option(data_dir)}"
    try:
        found = msgspec.json.decode(path.read_bytes(), type=DaemonAddress)
    except FileNotFoundError:
        where = f"with the data directory {data_dir}" if data_dir_option(data_dir) else "here"
        raise NotRunning(
            f"no node is running {where}", f"start one with `{start}`", data_dir
        ) from None
    except OSError as error:
        raise NoDaemon(
            f"cannot read {path}: {error.strerror or error}; run this as the user who started the "
            "node, or choose another node with --data-dir"
        ) from error
    except DECODE_ERRORS as error:
        raise NoDaemon(f"{path} is corrupt; restart the node with `{start}`") from error
    if found.pid is None or not is_running(found.pid):
        raise NotRunning(
            f"the node in {data_dir} (process {found.pid}) exited unexpectedly",
            f"see `pxd logs{data_dir_option(data_dir)}`, and start it again with `{start}`",
            data_dir,
        )
    return msgspec.structs.replace(found, url=as_url(found.url))
