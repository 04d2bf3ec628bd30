"""The daemon's log: what peers do can neither forge its lines nor fill the disk with them."""

import io
import logging
import secrets

import pytest

from pxd.identity import Ticket
from pxd.machine.process import log_output
from pxd.machine.process.log_output import BURST, LogRateLimiter, TextFormatter

PEER = "12D3KooWEN8YruX7Ya8GZhR7dPgWEKxEE5JDqKRfCfcbMB8XjN8s"


class Log:
    def __init__(self) -> None:
        self.now = 0.0
        self._written = io.StringIO()
        handler = logging.StreamHandler(self._written)
        handler.addFilter(LogRateLimiter(lambda: self.now))
        handler.setFormatter(TextFormatter())
        self.logger = logging.Logger("pxd.test")
        self.logger.addHandler(handler)

    @property
    def lines(self) -> list[str]:
        return self._written.getvalue().splitlines()


@pytest.fixture
def log() -> Log:
    return Log()


def test_rate_limiter_caps_each_call_site_separately_at_burst(log: Log) -> None:
    for number in range(10_000):
        log.logger.warning("a frame of %s", number)
    assert len(log.lines) == BURST
    log.logger.warning("something else")
    assert log.lines[-1].endswith("something else")
    for number in range(2):
        log.now += 60.0
        for _ in range(2 - number):
            log.logger.warning("again")
    assert len(log.lines) == BURST + 4


def test_rate_limiter_reports_the_number_of_suppressed_lines(log: Log) -> None:
    def complain(number: int) -> None:
        log.logger.warning("a frame of %s", number)

    for number in range(1000):
        complain(number)
    log.now += 1.0
    complain(1000)
    assert log.lines[-1].endswith("a frame of 1000 [900 more like it not shown]")
    log.now += 1.0
    complain(1001)
    assert log.lines[-1].endswith("a frame of 1001")


def test_request_log_is_exempt_from_rate_limiting(log: Log) -> None:
    log.logger.name = "pxd.requests"
    for number in range(1000):
        log.logger.info("request %s", number)
    assert len(log.lines) == 1000


def test_formatter_escapes_newlines_and_control_characters(log: Log) -> None:
    log.logger.warning("from %s", "x\n2026-11-21 10:00:30.123 WARNING pxd.node: forged\x1b[2J")
    [line] = log.lines
    assert "forged" in line
    assert "\x1b" not in line


def test_terminal_format_shortens_timestamp_and_peer_id() -> None:
    record = logging.LogRecord("pxd.p2p", logging.WARNING, "", 0, "%s left", (PEER,), None)
    line = TextFormatter(is_terminal=True).format(record)
    assert line[2] == line[5] == ":"
    assert line[8:] == f" warning: ~{PEER[-5:]} left"


def test_formatter_replaces_peer_ids_with_names_and_hides_secrets(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_output, "_node_names", lambda: {PEER: "ben\x1b"})
    ticket, key = Ticket(bytes(32), ()), "pxd-" + secrets.token_urlsafe(32)
    try:
        raise OSError(f"lost {PEER}\n\x1b[2J https://me:pw@hub/f?a=1&X-Amz-Signature=abc")
    except OSError:
        log.logger.exception(
            "%s#1 sent 1.2@%s, %s, %s, hf_%s", PEER, PEER[-6:], ticket, key, "x" * 34
        )
    assert log.lines[0].endswith(r": ben\x1b#1 sent 1.2@ben\x1b, [hidden], [hidden], [hidden]")
    assert log.lines[-2:] == [
        r"  OSError: lost ben\x1b",
        r"  \x1b[2J https://[hidden]@hub/f?a=1&[hidden]",
    ]
