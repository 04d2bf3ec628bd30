"""Lets a node's offers follow the memory that its other programs leave (`Device.offer`).

An offer is what is free plus what pxd holds. It never falls below what loaded stages reserve.
Sizes are in bytes.
"""

import logging
import math
from collections.abc import Sequence

import trio
from msgspec.structs import replace

from pxd.cluster.engine_failure import MEMORY_FAILURES
from pxd.cluster.plan_memory import BytesByDevice, bytes_reserved_by_pipelines, is_overcommitted
from pxd.cluster.plans import spares_as_pipelines
from pxd.cluster.records import Device, device_labels
from pxd.cluster.reports import StageReport
from pxd.executors.devices import query_free_memory
from pxd.machine import hardware
from pxd.machine.memory_budget import GPU_MARGIN, Ram, assign_memory_offers
from pxd.machine.process.memory import measure_family_bytes
from pxd.planning.model import make_device_id
from pxd.serving.cluster_state.view import Cluster
from pxd.settings import Settings
from pxd.units import GIB

log = logging.getLogger(__name__)

CHECK_S = 5.0
GPU_CHECK_S = 60.0
SHARED_GPU_CHECK_S = 15.0
"""Reading a GPU's free memory starts a process, so it is rare unless memory may come back."""
MIN_RAM_CHANGE = 1 / 32
"""As a share of the machine's memory. Each change leads to a new plan."""
MIN_CHANGE_IN_SHORTAGE = 16 << 20
REPLAN_TIMEOUT_S = 10.0


class MemoryReader:
    """Reads this machine's memory. `devices` are as they were measured, with `uuid` and `free`."""

    def __init__(self, devices: Sequence[Device]) -> None:
        self.devices = devices

    async def read_gpus(self, devices: Sequence[Device]) -> Sequence[Device]:
        return await query_free_memory(devices)

    async def read_ram(self, gpu_weight_bytes: int) -> Ram:
        usable = await trio.to_thread.run_sync(_measure_usable_ram, gpu_weight_bytes)
        return Ram(hardware.memory_total(), usable)


class MemoryOffers:
    """Publishes new offers at intervals, and before each load."""

    def __init__(self, cluster: Cluster, settings: Settings, reader: MemoryReader) -> None:
        devices = reader.devices
        self._reader = reader
        self._cluster = cluster
        self._settings = settings
        self._devices = list(devices)
        """Their `free` includes what stages hold."""
        self._held = [0] * len(devices)
        """What stages hold of each GPU. Drivers do not say that reliably."""
        self._holders: list[object] = [frozenset()] * len(devices)
        self._gpus_read_at = trio.current_time()
        self._lock = trio.Lock()

    async def run(self) -> None:
        while self._devices:
            await trio.sleep(CHECK_S)
            is_due = trio.current_time() >= self._gpus_read_at + self._gpu_check_interval_s()
            await self._update(read_gpus=is_due or self._list_holders() != self._holders)

    def _gpu_check_interval_s(self) -> float:
        """Reading a GPU's memory wakes it, unless a stage or another program keeps it awake."""
        record = self._cluster.record
        if any(device.is_shared for device in record.devices) or self._is_short():
            return SHARED_GPU_CHECK_S
        is_used = any(record.devices[stage.device].kind != "cpu" for stage in record.stages)
        return GPU_CHECK_S if is_used else math.inf

    async def before_load(self) -> None:
        """Update the offers and, if the plan exceeds them now, wait for the next one."""
        cluster = self._cluster
        await self._update(read_gpus=True)
        with trio.move_on_after(REPLAN_TIMEOUT_S):
            while cluster.plan and is_overcommitted(cluster.plan, cluster.record):
                await cluster.changed.event.wait()

    async def _update(self, *, read_gpus: bool) -> None:
        async with self._lock:
            holders = self._list_holders()
            if self._is_allocating():
                return
            measured = await self._reader.read_gpus(self._devices) if read_gpus else None
            ram = await self._reader.read_ram(self._count_weight_bytes())
            if self._is_allocating() or holders != self._list_holders():
                return
            if measured is not None:
                self._record_free_memory(measured, holders)
            self._publish(ram)

    def _record_free_memory(self, measured: Sequence[Device], holders: list[object]) -> None:
        """While a GPU's stages stay the same, a change is other programs'. Otherwise it is ours."""
        # After a stage has run out of memory, count on no more than the stages surely have.
        max_held = self._count_reserved_bytes(whole_cache=not self._has_run_out())
        for index, gpu in enumerate(measured):
            if gpu.free is None:
                continue
            if holders[index] != self._holders[index]:
                self._held[index] = max(0, (self._devices[index].free or gpu.memory) - gpu.free)
            held = min(self._held[index], max_held[index])
            self._devices[index] = replace(gpu, free=gpu.free + held)
        self._holders = holders
        self._gpus_read_at = trio.current_time()

    def _publish(self, ram: Ram) -> None:
        wanted = assign_memory_offers(self._settings, self._devices, ram)
        record = self._cluster.record
        reserved = self._count_reserved_bytes()
        # A cache that is allocated whole would be emptied, though nobody needs its memory.
        keeps_caches = not self._has_stage_in("loading", "restarting", "failed")
        has_fixed_cache = any(stage.built.is_fixed for stage in record.stages)
        devices = list(record.devices)
        for index, (old, new) in enumerate(zip(record.devices, wanted, strict=True)):
            offer = new.offer
            if reserved[index]:
                offer = max(
                    offer, min(old.offer, reserved[index] + record.reserved_bytes_on(index))
                )
                if keeps_caches and (has_fixed_cache or old.has_own_memory):
                    offer = max(offer, old.offer)
            if abs(offer - old.offer) >= self._min_change(old, ram, grows=offer > old.offer):
                label = device_labels(devices)[index]
                log.info("%s now offers %.1f GiB to models", label, offer / GIB)
                devices[index] = replace(old, offer=offer, is_shared=new.is_shared)
        self._cluster.update(devices=tuple(devices))

    def _min_change(self, device: Device, ram: Ram, *, grows: bool) -> float:
        is_urgent = self._is_short() if grows else self._has_run_out()
        if is_urgent:
            return MIN_CHANGE_IN_SHORTAGE
        return GPU_MARGIN if device.has_own_memory else MIN_RAM_CHANGE * ram.total

    def _is_short(self) -> bool:
        """Whether a model lacks memory, so that a few more bytes may matter."""
        plan = self._cluster.plan
        if plan and any(map(plan.lacks_of, plan.preferred)):
            return True
        quarantines = self._cluster.record.quarantined
        if any(quarantine.failure.kind in MEMORY_FAILURES for quarantine in quarantines):
            return True
        # Behind a drain or a lost GPU, too, there is a shortage on the remaining devices.
        return any(
            status.state == "no_memory" or (status.cause and status.cause.shortage)
            for status in self._cluster.statuses().values()
        )

    def _has_run_out(self) -> bool:
        return any(stage.lacks_memory for stage in self._cluster.record.stages)

    def _is_allocating(self) -> bool:
        """Whether a stage is taking memory, or has some that no plan accounts for."""
        record = self._cluster.record
        return record.is_loading_weights or record.has_early_stages

    def _has_stage_in(self, *states: str) -> bool:
        return any(stage.state in states for stage in self._cluster.record.stages)

    def _list_loaded_stages(self) -> list[StageReport]:
        stages = self._cluster.record.stages
        return [stage for stage in stages if stage.state == "ready"]

    def _list_holders(self) -> list[object]:
        """Return a value for each device that changes with the memory of its stages."""
        return [
            frozenset(
                (stage.model, stage.start, stage.end, stage.capabilities)
                for stage in self._list_loaded_stages()
                if stage.device == index
            )
            for index in range(len(self._devices))
        ]

    def _count_reserved_bytes(self, *, whole_cache: bool = False) -> list[int]:
        """Return what the plan gives the loaded stages of each device."""
        cluster = self._cluster
        loaded = {(stage.pipeline, stage.device) for stage in self._list_loaded_stages()}
        total = BytesByDevice()
        for model in cluster.plan.models if cluster.plan else ():
            for pipeline in (*model.all_pipelines, *spares_as_pipelines(model)):
                stages = tuple(
                    stage for stage in pipeline.stages if (pipeline.id, stage.device) in loaded
                )
                part = replace(pipeline, stages=stages)
                total += bytes_reserved_by_pipelines(model, [part], whole_cache=whole_cache)
        return [total[make_device_id(cluster.me, index)] for index in range(len(self._devices))]

    def _count_weight_bytes(self) -> int:
        return sum(
            sum(model.spec.cost.layer_bytes[stage.start : stage.end])
            for stage in self._list_loaded_stages()
            if (model := self._cluster.get_model_plan(stage.model))
            and self._devices[stage.device].kind != "cpu"
            and not self._devices[stage.device].has_own_memory
        )


def _measure_usable_ram(gpu_weight_bytes: int) -> int:
    """Return the RAM that is available, or that the daemon and its descendants hold.

    The weights on a GPU that shares the RAM may count as neither resident nor available.
    """
    return hardware.memory_available() + max(measure_family_bytes(), gpu_weight_bytes)
