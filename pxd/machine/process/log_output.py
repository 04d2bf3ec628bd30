"""Sets up the daemon's log, on stderr and in its data directory.

Callers log a node by its peer id. The formatter writes the name that `pxd status` shows for it.
"""

import contextlib
import logging
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from pxd.machine.process.log_file import MAX_BYTES, LogFileHandler
from pxd.settings import LAUNCHD_LABEL, LogLevel
from pxd.token_bucket import TokenBucket

BURST = 100.0
REQUEST_LOGGER = "pxd.requests"
"""The logger of `pxd start --log-requests`. It is exempt from the rate limit."""

_PEER_ID = re.compile(r"12D3KooW[1-9A-HJ-NP-Za-km-z]{44}")
_EPOCH_LEADER = re.compile(r"(?<=\d@)\w{6}\b")
"""In a plan's epoch, such as `3.1@a1B2c3`, the last six characters of the leader's peer id."""
# Nothing logs these on purpose, but the error of a library may quote them.
_SECRET = re.compile(
    r"\bpxd1[\w-]{40,}"  # a ticket, which contains the cluster key
    r"|(?<![\w/-])pxd-[\w-]{43}(?![\w-])"  # an API key
    r"|\bhf_[A-Za-z0-9]{30,}"  # a Hugging Face token
    r"|(?<=://)[^\s/@]+(?=@)"  # user:password in a URL
    r"|(?<=[?&])[\w-]{0,32}(?i:signature|token|credential)=[^\s&'\"]+"  # in a URL's query
)

_node_names: Callable[[], Mapping[str, str]] = dict
"""Returns the nodes' names by peer id; none until `set_node_name_lookup` is called."""


def set_node_name_lookup(names: Callable[[], Mapping[str, str]]) -> None:
    """From now on, ask `names` for the nodes' names by peer id. Any thread may call it."""
    global _node_names
    _node_names = names


def _redact_and_name_nodes(text: str) -> str:
    """Hide secrets, and replace each peer id with the node's name or else the id's suffix."""
    text = _SECRET.sub("[hidden]", text)
    if not (_PEER_ID.search(text) or _EPOCH_LEADER.search(text)):
        return text
    names = _node_names()
    names_by_suffix = {peer[-6:]: name for peer, name in names.items()}
    text = _EPOCH_LEADER.sub(lambda match: names_by_suffix.get(match[0], match[0]), text)
    return _PEER_ID.sub(lambda peer: names.get(peer[0]) or f"~{peer[0][-5:]}", text)


def _escape_unprintable(text: str) -> str:
    """Escape control characters, so that text quoted from a peer cannot forge log lines."""
    return "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)


class TextFormatter(logging.Formatter):
    """Formats a line as `2026-11-21 10:00:30.123 WARNING pxd.daemon.node: message`.

    For a terminal, the format is `10:00:30 message`. A traceback follows, indented.
    """

    default_msec_format = "%s.%03d"

    def __init__(self, *, is_terminal: bool = False) -> None:
        super().__init__()
        self._is_terminal = is_terminal

    def format(self, record: logging.LogRecord) -> str:
        if self._is_terminal:
            level = f"{record.levelname.lower()}: " if record.levelno != logging.INFO else ""
            prefix = f"{self.formatTime(record, '%H:%M:%S')} {level}"
        else:
            prefix = f"{self.formatTime(record)} {record.levelname:7} {record.name}: "
        trace = self.formatException(record.exc_info).split("\n") if record.exc_info else []
        lines = [prefix + record.getMessage(), *trace]
        return "\n  ".join(_escape_unprintable(_redact_and_name_nodes(line)) for line in lines)


class LogRateLimiter(logging.Filter):
    """Lets each call site log `BURST` lines at once and one per second on average, so that
    peers cannot fill the disk."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._buckets: dict[tuple[str, int], TokenBucket] = {}
        self._num_suppressed: Counter[tuple[str, int]] = Counter()

    def filter(self, record: logging.LogRecord) -> bool:
        if record.name == REQUEST_LOGGER:
            return True
        call_site = (record.pathname, record.lineno)
        bucket = self._buckets.setdefault(call_site, TokenBucket(1.0, BURST))
        if not bucket.take(self._clock()):
            self._num_suppressed[call_site] += 1
            return False
        if num_suppressed := self._num_suppressed.pop(call_site, 0):
            record.msg = f"{record.getMessage()} [{num_suppressed} more like it not shown]"
            record.args = ()
        return True


class _TeeHandler(logging.Handler):
    """Writes to stderr and, once there is one, to the log file."""

    def __init__(self) -> None:
        super().__init__()
        self.addFilter(LogRateLimiter())
        self.setFormatter(TextFormatter())
        self.file: logging.Handler | None = None
        self.stderr_is_file = False
        """Whether stderr is the log file itself, so that writing to both would double each line."""
        self._stderr = logging.StreamHandler(sys.stderr)
        self._stderr.setFormatter(TextFormatter(is_terminal=sys.stderr.isatty()))
        self._in_launchd = os.environ.get("XPC_SERVICE_NAME") == LAUNCHD_LABEL

    def emit(self, record: logging.LogRecord) -> None:
        if self.file:
            self.file.handle(record)
        if self.stderr_is_file:
            return
        if self._in_launchd:
            # launchd appends stderr to a file that nothing rotates.
            with contextlib.suppress(OSError):
                if os.fstat(sys.stderr.fileno()).st_size > MAX_BYTES:
                    os.ftruncate(sys.stderr.fileno(), 0)
        self._stderr.handle(record)


def set_up(level: LogLevel = "info") -> None:
    """Log pxd's messages of `level` and above to stderr.

    Libraries never log below warnings, because their debug output has keys and request bodies.
    """
    level_number = logging.getLevelNamesMapping()[level.upper()]
    logging.basicConfig(
        handlers=[_TeeHandler()], level=max(level_number, logging.WARNING), force=True
    )
    logging.getLogger("pxd").setLevel(level_number)
    logging.getLogger(REQUEST_LOGGER).setLevel(logging.INFO)
    # zeroconf logs a stack for every packet sent to an interface that went away.
    logging.getLogger("zeroconf").setLevel(logging.ERROR)
    logging.captureWarnings(capture=True)


def add_log_file(path: Path) -> None:
    """Write the log of `set_up` to `path`, too, for `pxd logs`."""
    for handler in _find_tee_handlers():
        handler.file = LogFileHandler(path)
        handler.file.setFormatter(handler.formatter)
        with contextlib.suppress(OSError):  # There is no such file yet.
            handler.stderr_is_file = os.path.samestat(os.fstat(sys.stderr.fileno()), path.stat())


def log_fatal(message: str, error: BaseException | None = None) -> None:
    """Write the error that ends the daemon to the log file. The caller prints it on stderr."""
    trace = (type(error), error, error.__traceback__) if error else None
    for handler in _find_tee_handlers():
        if handler.file and not handler.stderr_is_file:
            record = logging.LogRecord(__name__, logging.ERROR, "", 0, message, None, trace)
            handler.file.handle(record)


def _find_tee_handlers() -> Iterator[_TeeHandler]:
    return (handler for handler in logging.getLogger().handlers if isinstance(handler, _TeeHandler))
