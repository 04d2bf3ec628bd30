"""Sets up the daemon's log on stderr, as text or as JSON."""

import json
import logging
import re
import sys
import time
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Literal

from pxd.cluster.token_bucket import TokenBucket

BURST = 100.0
REQUESTS = "pxd.requests"
"""Somebody asked for each line of this logger, with `pxd start --log-requests`."""


class TextFormatter(logging.Formatter):
    """Formats one line such as `2026-11-21 10:00:30.123 WARNING pxd.node: message`, or for people
    who watch, `10:00:30 message`."""

    default_msec_format = "%s.%03d"

    def __init__(self, *, watched: bool = False) -> None:
        self._watched = watched
        if watched:
            super().__init__("%(asctime)s %(message)s", "%H:%M:%S")
        else:
            super().__init__("%(asctime)s %(levelname)-7s %(name)s: %(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:
        # Messages quote what peers say, which must not be able to forge further lines.
        record.message = "".join(c if c.isprintable() else repr(c)[1:-1] for c in record.message)
        if self._watched:
            level = f"{record.levelname.lower()}: " if record.levelno > logging.INFO else ""
            # The end of a peer id tells nodes apart, as in `pxd status`.
            record.message = level + re.sub(r"\b12D3KooW\w{38}(\w{6})\b", r"\1", record.message)
        return super().formatMessage(record)


class JsonFormatter(logging.Formatter):
    """Formats one JSON object per line. `time` is UTC in ISO 8601."""

    def format(self, record: logging.LogRecord) -> str:
        time = datetime.fromtimestamp(record.created, UTC)
        content = {
            "time": time.isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            content["exception"] = self.formatException(record.exc_info)
        return json.dumps(content, ensure_ascii=False)


class LogRateLimiter(logging.Filter):
    """Lets each call site log `BURST` lines at once and one per second on average, so that
    peers cannot fill the disk."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._allowances: dict[tuple[str, int], TokenBucket] = {}
        self._withheld: Counter[tuple[str, int]] = Counter()

    def filter(self, record: logging.LogRecord) -> bool:
        if record.name == REQUESTS:
            return True
        call_site = (record.pathname, record.lineno)
        allowance = self._allowances.setdefault(call_site, TokenBucket(1.0, BURST))
        if not allowance.take(self._clock()):
            self._withheld[call_site] += 1
            return False
        if withheld := self._withheld.pop(call_site, 0):
            record.msg = f"{record.getMessage()} [{withheld} more like it not shown]"
            record.args = ()
        return True


def set_up(kind: Literal["text", "json"]) -> None:
    """Log to stderr: pxd from INFO, libraries from WARNING."""
    handler = logging.StreamHandler(sys.stderr)
    handler.addFilter(LogRateLimiter())
    handler.setFormatter(
        JsonFormatter() if kind == "json" else TextFormatter(watched=sys.stderr.isatty())
    )
    logging.basicConfig(handlers=[handler], level=logging.WARNING, force=True)
    logging.getLogger("pxd").setLevel(logging.INFO)
    # zeroconf logs a stack for every packet sent to an interface that went away.
    logging.getLogger("zeroconf").setLevel(logging.ERROR)
    logging.captureWarnings(capture=True)
