"""Runs several processes in one thread, in virtual time.

Each daemon has a trio loop of its own, which the `World` steps. So a nap is a loop that is not
stepped while its monotonic clock stands still, and a kill is a loop that is never stepped again: no
`finally` runs. This uses private parts of trio.
"""

import gc
import heapq
import itertools
import math
import os
import random
import shutil
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import sniffio
import trio
from trio._core import _run

EPOCH = 3_000_000_000.0
"""Later than the times of all files, which are real."""
TURN_S = 1e-6
"""Time always advances, as code that sleeps for the remainder of a float expects."""
MAX_TURNS = 2000
"""A loop that takes so many turns without waiting spins."""
THREAD_S = {"reconcile": 0.1, "read_some": 4.0, "write_state": 0.02}
"""The most that a call in a thread takes, by its name. All others take no time."""

Call = Callable[..., object]


class World:
    """Takes over this process's threads, clocks and randomness for good, so make it in a fork."""

    def __init__(self, seed: int) -> None:
        self.now = 0.0
        self.rng = random.Random(seed)
        self.current: Process | None = None
        self.processes: list[Process] = []
        self.ended: list[Process] = []
        """Kept, so that their coroutines are never finalized."""
        self.num_spins = 0
        self._timers: list[tuple[float, int, Call, tuple]] = []
        self._serials = itertools.count()

        gc.disable()  # Finalizers must not depend on the threads of the hub.
        random.seed(seed)
        os.urandom = random._urandom = random.Random(seed).randbytes
        os.fsync = lambda _: None
        shutil.disk_usage = lambda _: SimpleNamespace(total=2 << 40, free=1 << 40)
        time.time = self.wall_clock
        time.monotonic = lambda: self.current.current_time() if self.current else self.now
        time.thread_time = time.process_time = lambda: 0.0
        _run._r.seed(seed)
        _run._ALLOW_DETERMINISTIC_SCHEDULING = True
        sniffio.thread_local.name = "trio"
        trio.to_thread.run_sync = self._run_inline
        trio.lowlevel.start_thread_soon = lambda call, _deliver: call()

    def wall_clock(self) -> float:
        return EPOCH + self.now

    def call_later(self, seconds: float, call: Call, *args: object) -> None:
        self.call_at(self.now + seconds, call, *args)

    def call_at(self, when: float, call: Call, *args: object) -> None:
        heapq.heappush(self._timers, (when, next(self._serials), call, args))

    def leap(self, seconds: float) -> None:
        """Skip time. The timers within it keep their spacing: machines in lockstep would dial each
        other at the same moment for ever."""
        self.now += seconds
        self._timers = sorted(
            (when + seconds if when < self.now else when, *rest) for when, *rest in self._timers
        )

    def run(self, seconds: float, until: Callable[[], object] = bool) -> bool:
        """Let time pass. Return whether `until` came true before the end."""
        end = self.now + seconds
        while not until():
            when = self._timers[0][0] if self._timers else math.inf
            first = None
            for process in self.processes:
                if process.due_at < when and process.asleep_since is None:
                    when = process.due_at
                    first = process
            self.now = max(self.now, min(when, end))
            if when > end:
                return False
            if first:
                first.step()
            else:
                _, _, call, args = heapq.heappop(self._timers)
                call(*args)
        return True

    async def _run_inline(
        self, call: Call, *args: object, abandon_on_cancel: bool = False, **_: object
    ) -> Any:
        await trio.lowlevel.checkpoint_if_cancelled()
        result = call(*args)
        if seconds := THREAD_S.get(getattr(call, "__name__", "")):
            with trio.CancelScope(shield=not abandon_on_cancel):
                await trio.sleep(self.rng.uniform(0.1, 1) * seconds)
        else:
            await trio.lowlevel.cancel_shielded_checkpoint()
        return result


class Process:
    """One trio loop. It is also that loop's clock, I/O manager and queue of outside calls."""

    def __init__(
        self,
        world: World,
        name: str,
        main: Callable[[], Awaitable[None]],
        on_exit: Callable[[BaseException | None], None],
    ) -> None:
        self.name = name
        self.asleep_since: float | None = None
        self.due_at = world.now
        self._world = world
        self._clock_offset = world.rng.uniform(1e3, 1e5)
        self._inbox: deque[tuple[Call, tuple]] = deque()
        self._on_exit = on_exit
        self.runner = runner = _run.setup_runner(self, (), False, True)
        del _run.GLOBAL_RUN_CONTEXT.runner
        runner.io_manager.close()
        runner.entry_queue.close()
        runner.io_manager = runner.entry_queue = self
        self._hooks = sys.get_asyncgen_hooks()
        self._loop = _run.unrolled_run(runner, main, (), host_uses_signal_set_wakeup_fd=True)
        world.processes.append(self)

    def step(self) -> None:
        """Run until all tasks wait."""
        world = self._world
        world.current = self
        _run.GLOBAL_RUN_CONTEXT.runner = self.runner
        sys.set_asyncgen_hooks(*self._hooks)
        try:
            for _ in range(MAX_TURNS):
                world.now += TURN_S
                timeout = self._loop.send(None)
                if timeout and not self._inbox:
                    break
            else:
                timeout = 0.1
                world.num_spins += 1
            self.due_at = world.now + timeout
        except StopIteration:
            self.kill(getattr(self.runner.main_task_outcome, "error", None))
        finally:
            _run.GLOBAL_RUN_CONTEXT.__dict__.clear()
            world.current = None

    def sleep(self) -> None:
        self.asleep_since = self._world.now

    def wake(self) -> None:
        self._clock_offset -= self._world.now - self.asleep_since
        self.asleep_since = None
        self.due_at = self._world.now

    def kill(self, error: BaseException | None = None) -> None:
        self._world.processes.remove(self)
        self._world.ended.append(self)
        self._on_exit(error)

    # What trio calls.

    def current_time(self) -> float:
        return self._world.now + self._clock_offset

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - self.current_time()

    def run_sync_soon(self, call: Call, *args: object, idempotent: bool = False) -> None:
        self._inbox.append((call, args))
        self.due_at = self._world.now

    def process_events(self, _events: None) -> None:
        while self._inbox:
            call, args = self._inbox.popleft()
            call(*args)

    task = staticmethod(trio.sleep_forever)
    start_clock = close = lambda self: None
