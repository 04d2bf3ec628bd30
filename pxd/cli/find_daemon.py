"""Finds the daemon that a command talks to."""

import os
from contextlib import suppress
from pathlib import Path
from stat import S_ISREG
from typing import Annotated
from urllib.parse import SplitResult, quote, urlsplit

import msgspec

from pxd.bounds import DECODE_ERRORS
from pxd.cli.options import CommandError
from pxd.cli.user_input import read_users_api_key
from pxd.identity import explain_foreign_lock, explain_unusable_dir, is_locked
from pxd.settings import (
    DEFAULT_HTTP,
    SERVICE_ADDRESS,
    SERVICE_DATA_DIR,
    SERVICE_UNIT,
    DataFiles,
    data_dir_option,
    default_data_dir,
    expand_home,
)
from pxd.views.messages import with_lines

NEEDS_SUDO = "pxd is installed as a system service; run this command with `sudo`"
_RUN_LOCALLY_HINT = "Run this on its machine, as the user who started it, with --data-dir DIR"
_ADMIN_KEY_HINT = "To manage models, settings, keys, requests and drains from here, set PXD_API_KEY"


class NoDaemon(CommandError):
    """No daemon can be addressed; the message says what to do."""


class NotRunning(NoDaemon):
    """No daemon runs with that data directory. `problem` says so without the remedy."""

    def __init__(self, problem: str, remedy: str, data_dir: Path) -> None:
        super().__init__(with_lines(problem, remedy))
        self.problem = problem
        self.data_dir = data_dir


class RunsElsewhere(NoDaemon):
    """Another machine's daemon uses that data directory."""


class DaemonAddress(msgspec.Struct, frozen=True):
    """A daemon, as described by the file that it keeps in its data directory while it runs."""

    url: str = msgspec.field(name="http")
    pid: Annotated[int, msgspec.Meta(ge=1, lt=1 << 31)] | None = None
    """None if only the URL is known."""
    token: str = ""
    """The control token, for the daemon's own user; empty if only the URL is known."""
    api_key: str = ""
    """Overrides PXD_API_KEY. It is not stored in the file."""


def is_process_running(pid: int) -> bool:
    """Whether a process of that id exists and has not ended."""
    if os.path.exists("/proc/self/stat"):  # Importing psutil takes a tenth of a command's time.
        try:
            status = Path(f"/proc/{pid}/stat").read_bytes()
        except (FileNotFoundError, ProcessLookupError):
            return False
        return not status.rpartition(b")")[2].startswith(b" Z")
    import psutil

    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def _has_open(pid: int | None, path: Path) -> bool:
    import psutil

    with suppress(psutil.Error):
        return str(path.resolve()) in (file.path for file in psutil.Process(pid).open_files())
    return False


def split_http_url(text: str) -> SplitResult | None:
    """Parse an HTTP or HTTPS URL, or HOST:PORT. None if it is neither."""
    try:
        parts = urlsplit(text if "://" in text else f"http://{text}")
        valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        return None
    return parts if valid else None


def normalize_node_url(node: str) -> str:
    """Convert a URL or HOST[:PORT] to a base URL without a trailing `/v1`. Raises `NoDaemon`."""
    parts = split_http_url(node)
    if parts is None:
        raise NoDaemon(
            f"{node!r} is not a valid URL; expected something like http://127.0.0.1:8470"
        )
    if "://" not in node and parts.port is None:
        parts = parts._replace(netloc=f"{parts.netloc}:{DEFAULT_HTTP.rpartition(':')[2]}")
    path = quote(parts.path, "/%").rstrip("/").removesuffix("/v1")
    return f"{parts.scheme}://{parts.netloc}{path}"


def find_daemon(node: str | None, data_dir: Path | None) -> DaemonAddress:
    """Return the address of the daemon to talk to, or raise `NoDaemon`.

    The order of precedence is `--node`, `--data-dir`, PXD_NODE, PXD_DATA_DIR, the default data
    directory, and the system service.
    """
    if node is None and data_dir is None:
        node = os.environ.get("PXD_NODE") or None
    if node is not None:
        return DaemonAddress(normalize_node_url(node))
    try:
        return read_daemon_file(data_dir or configured_data_dir())
    except (NotRunning, RunsElsewhere):
        if data_dir or os.environ.get("PXD_DATA_DIR"):
            raise
        service = _find_system_service()
        if service is None:
            raise
        return service


def _find_system_service() -> DaemonAddress | None:
    """Return the address of the system service, if it runs. Only root gets its token."""
    try:
        address = msgspec.json.decode(SERVICE_ADDRESS.read_bytes(), type=DaemonAddress)
    except FileNotFoundError:
        return None
    return read_daemon_file(SERVICE_DATA_DIR) if os.access(SERVICE_DATA_DIR, os.R_OK) else address


def find_daemon_with_token(node: str | None, data_dir: Path | None) -> DaemonAddress:
    """Find the daemon as `find_daemon` does, and include its control token.

    The token is read from the data directory. Raises `NoDaemon` if it cannot be read, or if `node`
    is not the daemon that uses this directory.
    """
    daemon = find_daemon(node, data_dir)
    if daemon.token:
        return daemon
    # Only a node that was given by URL, or the system service, comes without a token.
    is_system_service = not (node or data_dir or os.environ.get("PXD_NODE"))
    if is_system_service:
        raise NoDaemon(NEEDS_SUDO)
    root = data_dir or configured_data_dir()
    try:
        local_daemon = read_daemon_file(root)
    except NoDaemon as error:
        raise _refuse_other_daemon(f"you have no control token for {daemon.url}") from error
    if local_daemon.url != daemon.url.replace("//localhost:", "//127.0.0.1:"):
        raise _refuse_other_daemon(f"{daemon.url} is not the pxd that uses {root}")
    return local_daemon


def _refuse_other_daemon(problem: str) -> NoDaemon:
    if read_users_api_key():
        problem = f"no API key may run this command, and {problem}"
        return NoDaemon(with_lines(problem, _RUN_LOCALLY_HINT))
    return NoDaemon(with_lines(problem, _RUN_LOCALLY_HINT, _ADMIN_KEY_HINT))


def configured_data_dir() -> Path:
    """Return PXD_DATA_DIR or the default data directory. Raises `NoHome` if there is neither."""
    named = os.environ.get("PXD_DATA_DIR")
    return Path(named) if named else default_data_dir()


def local_data_dir(data_dir: Path | None) -> Path:
    """Return the data directory of this machine's node, even if the node is stopped.

    Raises `NoDaemon` if the node is the system service and this user is not root.
    """
    user_dir = expand_home(data_dir or configured_data_dir())
    if data_dir or os.environ.get("PXD_DATA_DIR") or not SERVICE_UNIT.exists():
        return user_dir
    with suppress(NotRunning, RunsElsewhere):
        read_daemon_file(user_dir)
        return user_dir  # The user's own running node takes precedence over the service.
    if os.getuid() != 0:
        raise NoDaemon(NEEDS_SUDO)
    return SERVICE_DATA_DIR


def _is_owned_by_user(path: Path) -> bool:
    """Whether this user wrote that file; in a shared directory others may have put theirs."""
    try:
        stat = path.lstat()
    except OSError:
        return False
    return stat.st_uid == os.getuid() and S_ISREG(stat.st_mode)


def read_daemon_file(data_dir: Path) -> DaemonAddress:
    """Read the address that a running daemon has published.

    Raises:
        NotRunning: No daemon holds the lock, or it has no address, as while it starts.
        NoDaemon: The file is unreadable or corrupt, or belongs to another machine.
    """
    files = DataFiles(data_dir)
    # A daemon that cannot write to its data directory uses a temporary file instead.
    path = files.daemon_fallback if _is_owned_by_user(files.daemon_fallback) else files.daemon
    option = data_dir_option(data_dir)
    try:
        if not is_locked(files.lock):
            raise _explain_stopped(data_dir, has_crashed=os.path.exists(path))
        daemon = msgspec.json.decode(path.read_bytes(), type=DaemonAddress)
    except FileNotFoundError:
        remedy = f"Try again in a moment, or see `pxd logs{option}`"
        raise NotRunning("pxd is starting or stopping", remedy, data_dir) from None
    except OSError as error:
        raise NoDaemon(explain_unusable_dir(data_dir, error)) from error
    except DECODE_ERRORS as error:
        raise NoDaemon(
            f"this version of pxd cannot read {path}; restart pxd with `pxd start{option}`"
        ) from error
    # A laptop's name may change with the network, while its daemon keeps running.
    if (foreign := explain_foreign_lock(files.lock)) and not _has_open(daemon.pid, files.lock):
        raise RunsElsewhere(foreign)
    return msgspec.structs.replace(daemon, url=normalize_node_url(daemon.url))


def _explain_stopped(data_dir: Path, *, has_crashed: bool) -> NotRunning:
    option = data_dir_option(data_dir)
    if has_crashed:
        remedy = with_lines(f"See why: `pxd logs{option}`", f"Start it again: `pxd start{option}`")
        return NotRunning(f"pxd in {data_dir} exited unexpectedly", remedy, data_dir)
    where = f"with the data directory {data_dir}" if option else "here"
    return NotRunning(f"pxd is not running {where}", f"Start it: `pxd start{option}`", data_dir)
