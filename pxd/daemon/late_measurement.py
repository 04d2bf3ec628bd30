"""Measures the engine for safetensors once a model needs it, if the start has left that out.

Until then the node's CPU is provisional (`Device.is_provisional`). The measurement takes all cores
for some seconds, so it runs only while no stage works, and yields to one that begins to. It also
waits for free memory, since it must not push out the weights of a model that barely fits.
"""

import logging
from collections.abc import Callable

import trio
from msgspec.structs import replace

from pxd.cluster.plan_memory import bytes_reserved_by_models, usable_bytes
from pxd.cluster.records import Device
from pxd.executors.devices import PROVISIONAL_OVERHEAD, complete_measurement
from pxd.executors.executor_choice import add_preferred_executor, software_fingerprint
from pxd.executors.ready_executors import ReadyExecutors
from pxd.serving.cluster_state.view import Cluster
from pxd.settings import DEMO_MODEL, Settings

log = logging.getLogger(__name__)

POLL_S = 0.1
MIN_QUIET_S = 60.0
"""How long the node must be free after a measurement has yielded. It doubles each time, so that an
agent's pauses do not start and kill one again and again."""


class LateMeasurement:
    """Replaces a node's provisional devices. `are_stages_busy` says whether requests run here."""

    def __init__(
        self,
        settings: Settings,
        cluster: Cluster,
        executors: ReadyExecutors,
        are_stages_busy: Callable[[], bool],
    ) -> None:
        self._settings = settings
        self._cluster = cluster
        self._executors = executors
        self._are_stages_busy = are_stages_busy
        self._is_requested = False
        self._is_done = False
        self._quiet_s = 0.0
        self._resume_at = 0.0

    async def request(self) -> None:
        """Have the engine measured, and wait for that unless it has to wait for a stage."""
        if not self._is_requested:
            self._is_requested = True
            self._cluster.changed.notify()
        while not self._is_done and self._may_run():
            with trio.move_on_after(POLL_S):
                await self._cluster.changed.event.wait()

    async def run(self) -> None:
        while not self._is_requested and not self._has_cluster_safetensors():
            await self._cluster.changed.event.wait()
        while not self._is_done:
            while not self._may_run():
                await trio.sleep(10 * POLL_S)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._cancel_when_disturbing, nursery.cancel_scope)
                provisional = self._cluster.record.devices[0]
                self._publish(await complete_measurement(self._settings, provisional))
                nursery.cancel_scope.cancel()
            self._quiet_s = max(2 * self._quiet_s, MIN_QUIET_S)
            self._resume_at = trio.current_time() + self._quiet_s

    def _has_cluster_safetensors(self) -> bool:
        """Whether a plan may give this node a stage in that format, so that its speed matters."""
        copies = (copy for record in self._cluster.live_records() for copy in record.models)
        return any(
            copy.name != DEMO_MODEL and copy.details.format not in ("", "gguf") for copy in copies
        )

    def _may_run(self) -> bool:
        is_busy = self._cluster.record.is_loading_weights or self._are_stages_busy()
        if is_busy:
            self._resume_at = trio.current_time() + self._quiet_s
        return not is_busy and self._has_room() and trio.current_time() >= self._resume_at

    def _has_room(self) -> bool:
        """Ask the plan, since the system counts the mapped weights of a stage as available."""
        if self._cluster.record.has_early_stages:
            return False
        plan = self._cluster.plan
        reserved = bytes_reserved_by_models(plan.models if plan else ())
        usable = usable_bytes([self._cluster.record])
        reserved_here = sum(reserved[device] for device in usable)
        return not reserved_here or usable.total() - reserved_here >= PROVISIONAL_OVERHEAD

    async def _cancel_when_disturbing(self, scope: trio.CancelScope) -> None:
        while self._may_run():
            await trio.sleep(POLL_S)
        scope.cancel()

    def _publish(self, measured: Device) -> None:
        cpu = add_preferred_executor(self._settings.executor, measured)
        devices = tuple(
            replace(cpu, offer=device.offer, is_shared=device.is_shared)
            for device in self._cluster.record.devices
        )
        self._executors.set_devices(devices)
        self._is_done = True
        self._cluster.update(
            devices=devices, software=software_fingerprint(self._settings, devices)
        )
