"""Lets a Mac's offer follow the memory that its other programs leave.

The *offer* is the number of bytes that a node lets the planner use. On a Mac, models share the RAM
with all other programs, so the offer is recomputed from what is free plus what pxd already holds.
"""

import logging
from contextlib import suppress

import psutil
import trio
from msgspec.structs import replace

from pxd import hardware
from pxd.cluster.plan_memory import bytes_reserved_by_models
from pxd.planning.model import make_device_id
from pxd.serving.cluster import Cluster
from pxd.units import cdiv

log = logging.getLogger("pxd.serving.devices")

CHECK_S = 5.0
MIN_CHANGE = 1 / 32
"""As a share of the machine's memory. Each change leads to a new plan."""


def compute_next_offer(offer: int, total: int, usable: int, reserved: int, limit: int) -> int:
    """Return the bytes to offer next, if other programs leave `usable` bytes of `total`.

    The `offer` never shrinks below what is `reserved` for models, and small changes are skipped.
    `limit` is the GPU's memory limit; 0 for none.
    """
    wanted = min(hardware.memory_offer(total, usable), limit or total)
    wanted = max(wanted, min(offer, reserved))
    return wanted if abs(wanted - offer) >= MIN_CHANGE * total else offer


def _measure_resident_bytes() -> int:
    """Return the bytes that the daemon and its descendants hold."""
    daemon = psutil.Process()
    resident = 0
    for process in (daemon, *daemon.children(recursive=True)):
        with suppress(psutil.Error):  # It may have ended.
            resident += process.memory_info().rss
    return resident


async def keep_memory_offer_updated(cluster: Cluster) -> None:
    """Publish new offers, until cancelled. All devices of the node must share the host's memory."""
    while cluster.record.devices:
        await trio.sleep(CHECK_S)
        resident = await trio.to_thread.run_sync(_measure_resident_bytes)
        record = cluster.record
        stages = [stage for stage in record.stages if stage.state != "failed"]
        if any(stage.state != "ready" for stage in stages):
            continue  # What they hold changes too quickly.
        devices = record.devices
        reserved = _count_reserved_bytes(cluster)
        # Metal's buffers may count as neither resident nor available.
        weights = sum(
            _weight_bytes(cluster, stage.model, stage.start, stage.end) for stage in stages
        )
        usable = hardware.memory_available() + max(resident, weights)
        old_offer = sum(device.offer for device in devices)
        limit = devices[0].memory_limit
        offer = compute_next_offer(old_offer, hardware.memory_total(), usable, reserved, limit)
        if offer != old_offer:
            log.info("this machine now offers %.1f GiB to models", offer / (1 << 30))
            per_device = cdiv(offer, len(devices))
            cluster.update(devices=tuple(replace(device, offer=per_device) for device in devices))


def _count_reserved_bytes(cluster: Cluster) -> int:
    """Return the smallest offer that covers what the plan has placed on this node."""
    record = cluster.record
    models = cluster.plan.models if cluster.plan else ()
    # A stage that has failed holds nothing, perhaps because the offer was too high.
    failed_models = {stage.model for stage in record.stages if stage.state == "failed"}
    reservations = bytes_reserved_by_models(
        [model for model in models if model.name not in failed_models]
    )
    devices = record.devices
    max_reservation = max(
        reservations[make_device_id(record.id, index)] for index in range(len(devices))
    )
    # The offer is split evenly, so each device's part must cover the largest reservation.
    return max_reservation * len(devices) + record.reserved


def _weight_bytes(cluster: Cluster, name: str, start: int, end: int) -> int:
    model = cluster.get_model_plan(name)
    return sum(model.spec.cost.layer_bytes[start:end]) if model else 0
