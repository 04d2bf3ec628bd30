"""Records a node's events, and keeps them in a file.

The file's modification time is renewed while the node runs. After a crash or a power cut, it says
how long the node has run.

An event is a change that users care about, such as a machine going offline. `events.py` derives
them by comparing statuses; this module supplies the clock, the loop and the file.
"""

import contextlib
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import get_args

import msgspec
import trio

from pxd.admin.status import events
from pxd.admin.status.events import EventHistory, Observation
from pxd.api_types.events import Event, EventKind
from pxd.api_types.status import ClusterStatus
from pxd.atomic_write import write_atomically
from pxd.bounds import DECODE_ERRORS
from pxd.serving.cluster_state.changes import Change
from pxd.serving.cluster_state.view import Cluster

log = logging.getLogger(__name__)

MIN_INTERVAL_S = 0.5
TICK_S = 3.0
"""Well below `events.SLEEP_GAP_S`."""
IDLE_INTERVAL_S = 60.0
TOUCH_EVERY_S = 10.0
MAX_FILE_BYTES = 16 << 20


def read_history(path: Path) -> tuple[EventHistory, float]:
    """Return the history and when its node last ran; an empty one if the file is unusable."""
    try:
        with path.open("rb") as file:
            saved = msgspec.json.decode(file.read(MAX_FILE_BYTES), type=dict[str, object])
            events = msgspec.convert(saved.get("events", []), list[dict[str, object]])
            # Other versions of pxd have other kinds.
            saved["events"] = [
                event for event in events if event.get("kind") in get_args(EventKind)
            ]
            return msgspec.convert(saved, EventHistory), os.fstat(file.fileno()).st_mtime
    except FileNotFoundError:
        pass
    except (OSError, *DECODE_ERRORS) as error:
        log.warning("earlier events are lost, as %s cannot be read: %s", path, error)
    return EventHistory(), 0.0


class EventLog:
    """Observes `status` while `run` runs, and passes each new event to `on_event`. If the file
    cannot be written, events are kept in memory until it can."""

    def __init__(
        self,
        cluster: Cluster,
        status: Callable[[], ClusterStatus],
        path: Path,
        on_event: Callable[[Event], None],
    ) -> None:
        self._cluster = cluster
        self._status = status
        self._path = path
        self._on_event = on_event
        self.history, self._alive_at = read_history(path)
        self._observation: Observation | None = None
        """What the next status is compared with; None before `run` and after `close`."""
        self._saved_history = self.history
        self._history_changed = trio.Event()
        self._save_lock = trio.Lock()
        """Keeps `run` and `close` from writing the file at the same time."""
        self._last_save_failed = False

    async def run(self, *, expects_peers: bool) -> None:
        """Record and save events until cancelled or closed."""
        status = self._status()
        now = self._cluster.now()
        self._apply_observation(
            events.record_start(self.history, status, now, self._alive_at, joins=expects_peers)
        )
        async with trio.open_nursery() as nursery:
            # In a task of its own, since a gap between observations counts as sleep.
            nursery.start_soon(self._keep_saved)
            while self._observation:
                observed = self._cluster.summarize()
                self._observe()
                await trio.sleep(MIN_INTERVAL_S)
                with trio.move_on_after(IDLE_INTERVAL_S):
                    await self._wait_for_news(observed)

    async def _wait_for_news(self, observed: object) -> None:
        """Wait for a change or a deadline, and note meanwhile that this machine is awake."""
        cluster = self._cluster
        while cluster.summarize() == observed:
            with trio.move_on_after(TICK_S):
                await cluster.changed.event.wait()
            if not self._observation or events.is_due(self._observation, cluster.now()):
                return
            self._observation = msgspec.structs.replace(self._observation, at=cluster.now())

    async def _keep_saved(self) -> None:
        while self._observation:
            self._history_changed = trio.Event()
            await self._save()
            with trio.move_on_after(TOUCH_EVERY_S):
                await self._history_changed.wait()

    def current(self) -> tuple[Event, ...]:
        """Return all events up to this moment, oldest first."""
        self._observe()
        return self.history.events

    def record_change(self, change: Change) -> None:
        nodes = {change.node: change.node_name}
        event = Event(at=change.at, kind="changed", nodes=nodes, key=change.key, reason=change.text)
        history = events.record_change(self.history, event)
        if self._observation:
            self._apply_observation(msgspec.structs.replace(self._observation, history=history))
        else:
            self.history = history

    def on_joining_cluster(self) -> None:
        """Note that this node is about to enter another cluster."""
        if self._observation:
            self._observation = events.join(self._observation, self._status())

    async def close(self) -> None:
        """Note that this node stops."""
        self._observe()
        if observation := self._observation:
            self._observation = None
            self.history = events.record_stop(observation, self._status(), self._cluster.now())
            await self._save()

    def _observe(self) -> None:
        if self._observation:
            try:
                self._apply_observation(
                    events.observe(self._observation, self._status(), self._cluster.now())
                )
            except Exception:
                log.exception("events are not recorded; this is a bug in pxd")

    def _apply_observation(self, observation: Observation) -> None:
        """Adopt a new observation, and pass its new events to `on_event`."""
        before = self.history.events
        self._observation = observation
        if observation.history != self.history:
            self._history_changed.set()
        self.history = observation.history
        if self.history.events is not before:
            # Old events are dropped and repeats merged, so find the new ones by identity.
            known = set(map(id, before))
            for event in self.history.events:
                if id(event) not in known:
                    self._on_event(event)

    async def _save(self) -> None:
        async with self._save_lock:
            history = self.history
            try:
                await trio.to_thread.run_sync(self._write, history)
            except OSError as error:
                if not self._last_save_failed:
                    log.warning("cannot store events in %s: %s", self._path, error.strerror)
                self._last_save_failed = True
            else:
                self._saved_history = history
                self._last_save_failed = False

    def _write(self, history: EventHistory) -> None:
        """Renew the file's modification time, and rewrite it if it is outdated or missing."""
        # A full disk still allows this.
        with contextlib.suppress(FileNotFoundError):
            os.utime(self._path)
            if history == self._saved_history:
                return
        write_atomically(self._path, msgspec.json.encode(history))
