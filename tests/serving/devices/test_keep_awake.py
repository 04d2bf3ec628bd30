"""When a Mac may sleep. `tests/e2e/test_as_mac.py` has a real process for `caffeinate`."""

import pytest
import trio

from pxd.serving.devices.keep_awake import LINGER_S, POLL_S, keep_awake


class FakeCaffeinate:
    def __init__(self) -> None:
        self.code: int | None = None

    def poll(self) -> int | None:
        return self.code

    def kill(self) -> None:
        self.code = -9

    async def wait(self) -> None:
        await trio.lowlevel.checkpoint()


async def test_it_may_sleep_only_a_while_after_the_last_request(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery
) -> None:
    started: list[FakeCaffeinate] = []
    busy = False

    async def start(*_: object, **__: object) -> FakeCaffeinate:
        started.append(FakeCaffeinate())
        return started[-1]

    async def after(seconds: float) -> list[bool]:
        await trio.sleep(seconds)
        return [each.code is None for each in started]

    monkeypatch.setattr(trio.lowlevel, "open_process", start)
    nursery.start_soon(keep_awake, lambda: busy)
    assert await after(600) == []
    busy = True
    assert await after(600) == [True]
    started[0].kill()
    assert await after(3 * POLL_S) == [False, True]
    busy = False
    assert await after(LINGER_S / 2) == [False, True]
    assert await after(LINGER_S) == [False, False]


async def test_without_caffeinate_it_says_so(
    autojump_clock: trio.abc.Clock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    await keep_awake(lambda: True)
    assert "may fall asleep" in caplog.text
