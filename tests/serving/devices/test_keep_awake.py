"""When a machine may sleep. `tests/e2e/test_as_mac.py` has a real process for `caffeinate`."""

import pytest
import trio

from pxd.serving.devices.keep_awake import LINGER_S, RETRY_S, keep_awake


class FakeInhibitor:
    stdin = None

    def __init__(self) -> None:
        self.code: int | None = None

    def poll(self) -> int | None:
        return self.code

    def kill(self) -> None:
        self.code = -9

    async def wait(self) -> None:
        await trio.lowlevel.checkpoint()


async def test_sleep_inhibitor_runs_while_busy_and_stops_after_linger_time(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery
) -> None:
    started: list[FakeInhibitor] = []
    busy = False

    async def start(*_: object, **__: object) -> FakeInhibitor:
        started.append(FakeInhibitor())
        return started[-1]

    async def after(seconds: float) -> list[bool]:
        await trio.sleep(seconds)
        return [each.code is None for each in started]

    monkeypatch.setattr(trio.lowlevel, "open_process", start)
    nursery.start_soon(keep_awake, lambda: busy)
    assert await after(600) == []
    busy = True
    assert await after(600) == [True]
    started[0].code = 1
    assert await after(RETRY_S / 2) == [False], "a refusal is not retried at once"
    assert await after(RETRY_S) == [False, True]
    busy = False
    assert await after(LINGER_S / 2) == [False, True]
    assert await after(LINGER_S) == [False, False]


async def test_missing_sleep_inhibitor_command_is_logged_once(
    autojump_clock: trio.abc.Clock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    with caplog.at_level("INFO"), trio.move_on_after(3 * RETRY_S):
        await keep_awake(lambda: True)
    assert caplog.text.count("may fall asleep") == 1
