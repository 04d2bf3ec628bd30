"""Caches the dashboard's HTML, so that many open pages cost little more than one."""

import math
from typing import NamedTuple

import msgspec
import trio
from jinja2 import Environment

from pxd.api.daemon import Daemon
from pxd.api_types.events import Event
from pxd.api_types.status import ClusterStatus
from pxd.views.events import select_recent_events
from pxd.views.hidden_models import hide_models_in
from pxd.views.paths import hide_paths_in
from pxd.web.dashboard import build_dashboard

POLL_INTERVAL_S = 1.0
"""The status is checked for changes at most this often."""
REBUILD_INTERVAL_S = 30.0
"""The dashboard is rebuilt at least this often: estimates can change while the status does not."""
MAX_CHANGES = 40


class Viewer(NamedTuple):
    """All that decides which version of the dashboard somebody gets."""

    is_guest: bool
    may_see_paths: bool
    may_see_changes: bool
    """Changes name the API keys and their limits, so the status leaves them out."""
    hidden_names: frozenset[str] = frozenset()


class DashboardCache:
    def __init__(self, daemon: Daemon, templates: Environment) -> None:
        self._daemon = daemon
        self._templates = templates
        self._lock = trio.Lock()
        self._status: ClusterStatus | None = None
        self._changes: tuple[Event, ...] = ()
        self._html: dict[tuple[str, Viewer], str] = {}
        """By the arguments of `render`."""
        self._cache_key: object = None
        self._polled_at = -math.inf

    async def render(self, template: str, viewer: Viewer) -> str:
        """Render a template with the current dashboard, or return the cached HTML."""
        async with self._lock:
            await self._rebuild_if_stale()
            key = (template, viewer)
            if key not in self._html:
                status = self._status
                assert status is not None
                if viewer.may_see_changes:
                    events = sorted([*status.events, *self._changes], key=lambda event: event.at)
                    status = msgspec.structs.replace(status, events=events)
                status = hide_models_in(status, viewer.hidden_names)
                dashboard = build_dashboard(
                    status if viewer.may_see_paths else hide_paths_in(status)
                )
                values = {"dashboard": dashboard, "viewer": viewer, "is_guest": viewer.is_guest}
                self._html[key] = self._templates.get_template(template).render(values)
            return self._html[key]

    async def _rebuild_if_stale(self) -> None:
        now = trio.current_time()
        if now < self._polled_at + POLL_INTERVAL_S:
            return
        period = now // REBUILD_INTERVAL_S
        events = self._daemon.events.current()
        changes = select_recent_events(events, notable=0, routine=0, changes=MAX_CHANGES)
        cache_key = (period, changes, _strip_volatile_fields(self._daemon.status()))
        if cache_key != self._cache_key:
            self._status = await self._daemon.status_with_speeds()
            self._changes = changes
            self._cache_key = cache_key
            self._html.clear()
        self._polled_at = now


def _strip_volatile_fields(status: ClusterStatus) -> ClusterStatus:
    """Return the status without what changes all the time and is not on the page."""
    # The page shows how long a node has been offline. Refresh that only every 10 seconds.
    nodes = [
        msgspec.structs.replace(
            node, rtt_ms=None, since=0.0 if node.state == "alive" else node.since // 10
        )
        for node in status.nodes
    ]
    return msgspec.structs.replace(status, nodes=nodes, uptime=0.0)
