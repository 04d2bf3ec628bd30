"""Makes the record that a node would publish on a machine known only from its data sheet, on an
absent one, or on an idle one."""

import math

from msgspec.structs import replace

from pxd.cluster.records import LLAMA_CPP, Device, FormerMember, NodeRecord
from pxd.planning.machines import CPU, MachineSpec

MIB = 1 << 20
GIB = 1 << 30
RAM_SHARE = 0.75
"""The share of its RAM that a node offers. macOS lets the GPU use about as much."""
CARD_MARGIN = 900 * MIB
"""What the driver and a desktop take of a graphics card, and what a node leaves free."""
DAEMON_BYTES = 112 * MIB
"""The memory of the pxd daemon itself."""
AMD_FLOPS_EFFICIENCY = 0.35
"""The share of its data sheet's FLOP/s that an AMD GPU reaches."""

# By `MachineSpec.device`. The overheads are the memory of one stage's executor without the model.
_DEVICES = {
    "cpu": Device(executors=(LLAMA_CPP, "torch"), overhead=400 * MIB, gguf_overhead=72 * MIB),
    "mlx": Device(
        kind="metal", executors=(LLAMA_CPP, "mlx"), overhead=300 * MIB, gguf_overhead=150 * MIB
    ),
    "cuda": Device(
        kind="cuda",
        executors=(LLAMA_CPP, "sglang", "torch"),
        overhead=450 * MIB,
        gguf_overhead=400 * MIB,
    ),
    "rocm": Device(
        kind="rocm", executors=(LLAMA_CPP, "torch"), overhead=450 * MIB, gguf_overhead=400 * MIB
    ),
}


def make_hypothetical_node(name: str, *specs: MachineSpec, ram_gib: float = 0.0) -> NodeRecord:
    """The record of an otherwise idle machine.

    Args:
        specs: The machine, or each of its graphics cards.
        ram_gib: The RAM of a PC with graphics cards. With 0, it offers only the cards.
    """
    devices = [_make_device(spec) for spec in specs]
    if len(devices) > 1:
        devices = [replace(device, gpu=index) for index, device in enumerate(devices)]
    if ram_gib and devices[0].has_own_memory:
        devices.append(_make_device(replace(CPU, memory_gib=ram_gib)))
    return NodeRecord(id=name, name=name, devices=tuple(devices), reserved_bytes=DAEMON_BYTES)


def make_former_node(former: FormerMember) -> NodeRecord:
    """Estimate the record of an absent machine. Unknown devices count as one."""
    kinds = {device.kind: device for device in _DEVICES.values()}
    device = kinds.get(former.device.partition(":")[0], _DEVICES["cuda"])
    device = replace(device, memory=former.offered_bytes, offer=former.offered_bytes)
    return NodeRecord(
        id=former.id,
        name=former.name,
        devices=former.devices or (device,),
        reserved_bytes=DAEMON_BYTES,
        memory_setting_bytes=former.memory_setting_bytes,
        max_layers=former.max_layers,
    )


def without_other_programs(record: NodeRecord) -> NodeRecord:
    """Estimate a node's record once other programs have freed their memory."""
    ram_offer = sum(device.offer for device in record.devices if not device.has_own_memory)
    allowed = (
        record.memory_setting_bytes - record.memory if record.memory_setting_bytes else math.inf
    )
    devices = []
    for device in record.devices:
        idle_offer = _estimate_offer(device) + device.carve_out
        if ram_offer and not device.has_own_memory:  # Each keeps its share of the RAM.
            idle_offer = idle_offer * device.offer // ram_offer
        idle_offer = min(idle_offer, device.memory_limit or idle_offer)
        gain = int(max(0, min(idle_offer - device.offer, allowed)))
        allowed -= gain
        devices.append(replace(device, offer=device.offer + gain))
    return replace(record, devices=tuple(devices))


def _estimate_offer(device: Device) -> int:
    memory = device.memory
    return max(0, memory - CARD_MARGIN) if device.has_own_memory else int(memory * RAM_SHARE)


def _make_device(machine: MachineSpec) -> Device:
    memory = int(machine.memory_gib * GIB)
    efficiency = AMD_FLOPS_EFFICIENCY if machine.device == "rocm" else 1.0
    device = replace(
        _DEVICES.get(machine.device, _DEVICES["cuda"]),
        memory=memory,
        tflops=machine.tflops * efficiency,
        bandwidth=machine.bandwidth,
        integrated=machine.integrated,
    )
    return replace(device, offer=_estimate_offer(device))
