"""Checks disk and memory: free space for keys and models, and the memory that the node offers."""

from contextlib import suppress
from pathlib import Path

import msgspec
import psutil

from pxd.doctor import findings
from pxd.doctor.findings import Finding
from pxd.machine import hardware
from pxd.machine.process.memory import measure_family_bytes
from pxd.settings import DataFiles
from pxd.views import formats

MIN_DATA_FREE_BYTES = 64 << 20
"""The free bytes that the data directory needs for keys and state."""
MIN_CACHE_FREE_BYTES = 10 * formats.GIB
MAX_SWAP_FRACTION = 0.05
"""Swap use is reported above this fraction of the machine's memory."""


class DiskAndMemory(msgspec.Struct, frozen=True, kw_only=True):
    """Disk and memory of this machine; all sizes are in bytes."""

    data_dir: Path
    data_free: int
    cache_dir: Path
    cache_free: int
    total: int
    available: int
    """Memory that programs could get now."""
    swapped: int
    pxd_resident: int
    """Memory that this process and its executors hold."""


def measure(files: DataFiles) -> DiskAndMemory:
    """Measure free disk space and memory. This blocks briefly, so run it in a worker thread."""
    return DiskAndMemory(
        data_dir=files.root,
        data_free=_free_bytes(files.root),
        cache_dir=files.store,
        cache_free=_free_bytes(files.store),
        total=hardware.memory_total(),
        available=hardware.memory_available(),
        swapped=psutil.swap_memory().used,
        pxd_resident=measure_family_bytes(),
    )


def _free_bytes(path: Path) -> int:
    """Return the free disk space at `path`, or at its nearest existing parent."""
    for parent in (path, *path.parents):
        with suppress(OSError):
            return int(psutil.disk_usage(str(parent)).free)
    return 0


def check_disk(machine: DiskAndMemory | None) -> list[Finding]:
    if machine is None:
        return [findings.note("disk", "disk and memory could not be checked in time", "try again")]
    if machine.data_free < MIN_DATA_FREE_BYTES:
        where = formats.format_path(machine.data_dir)
        text = f"only {formats.format_size(machine.data_free)} free for keys and state in {where}"
        remedy = "free some space there, or start with another --data-dir"
        return [findings.problem("disk", text, remedy)]
    where = formats.format_path(machine.cache_dir)
    text = f"{formats.format_size(machine.cache_free)} free for models in {where}"
    if machine.cache_free < MIN_CACHE_FREE_BYTES:
        remedy = "free some space before you pull a large model, or use `pxd config models-dir DIR`"
        return [findings.note("disk", text, remedy)]
    return [findings.ok("disk", text)]


def check_memory(machine: DiskAndMemory | None, offered: int | None) -> list[Finding]:
    """Check that the bytes `offered` to models are free, and that little is swapped out.

    `offered` is None if there is no daemon, or if its models are not in system memory.
    """
    if machine is None:
        return []
    # What pxd already holds is part of its offer.
    usable = machine.available + machine.pxd_resident
    total = formats.format_size(machine.total)
    if offered is None:
        text = f"{formats.format_size(machine.available)} of {total} memory available"
        results = [findings.ok("memory", text)]
    elif offered > usable:
        text = (
            f"this machine offers {formats.format_size(offered)} to models, "
            f"but other programs leave only "
        )
        # Round down to half a GiB.
        suggested_gib = max(0.5, int(usable / formats.GIB * 2) / 2)
        remedy = (
            f"close some of them, or run `pxd config memory {suggested_gib:g}` and `pxd restart`"
        )
        results = [
            findings.warning("memory", f"{text}{formats.format_size(usable)} of {total}", remedy)
        ]
    else:
        text = (
            f"offers {formats.format_size(offered)} to models; "
            f"{formats.format_size(usable)} of {total} are "
            "available"
        )
        results = [findings.ok("memory", f"{text} for it")]
    if machine.swapped > MAX_SWAP_FRACTION * machine.total:
        text = (
            f"{formats.format_size(machine.swapped)} are swapped out, which makes everything slow"
        )
        remedy = "close programs that use a lot of memory, or offer less with --memory"
        results.append(findings.note("memory", text, remedy))
    return results
