"""Reads this machine's memory and processor without a tensor library.

Executors measure its speed in a process of their own; this module stores the results.

Sizes are in bytes. A `system` argument is the root of the file system, which tests replace.
"""

import ctypes
import logging
import mmap
import os
import platform
import re
import subprocess
import sys
from collections.abc import Iterator
from glob import glob
from pathlib import Path
from typing import NamedTuple

import msgspec
import psutil

import pxd
from pxd.atomic_write import write_atomically
from pxd.bounds import DECODE_ERRORS
from pxd.machine import own_files

log = logging.getLogger(__name__)

MEMORY_SHARE = 0.75
"""The share of a machine's memory that its node offers to models by default."""
MIN_MEMORY_SHARE = 0.25
"""The minimum share that it offers, even if other programs leave less: they may free some."""

CREATE_UVM_DEVICE = "nvidia-modprobe -u -c 0"
"""Loads NVIDIA's unified memory module and creates /dev/nvidia-uvm, which CUDA needs. Most drivers
leave that to CUDA's first use after a boot, for which the program is setuid."""

_GIB = 1 << 30
_GPU_TIMEOUT = 5.0
_PCI_VENDORS = {"0x10de": "NVIDIA", "0x1002": "AMD", "0x8086": "Intel"}
_VULKAN_PREFIXES = ("etc", "usr/share", "usr/local/share", "run/opengl-driver/share")
_CPU_BRAND = "machdep.cpu.brand_string"
_WIRED_LIMIT = "iogpu.wired_limit_mb"
_FREE_PAGES = ("vm.page_free_count", "vm.page_pageable_external_count", "vm.page_purgeable_count")
_sysctlbyname = getattr(ctypes.CDLL(None), "sysctlbyname", None)  # macOS has it, Linux does not


def memory_total() -> int:
    """Return the bytes that this process may use: the machine's memory, or its cgroup's limit."""
    cgroup_limits = [cgroup.limit for cgroup in cgroup_memory()]
    return min((int(psutil.virtual_memory().total), *cgroup_limits))


def memory_available() -> int:
    """Return the bytes that could be allocated now without swapping or exceeding a cgroup's
    limit."""
    cgroups_free = [cgroup.limit - cgroup.used for cgroup in cgroup_memory()]
    system_free = max(int(psutil.virtual_memory().available), _mac_available())
    return max(0, min((system_free, *cgroups_free)))


def _mac_available() -> int:
    """Return the bytes of free memory and page cache on macOS, and 0 on other systems.

    psutil leaves out the active part of the page cache.
    """
    return sum(map(_sysctl_number, _FREE_PAGES)) * mmap.PAGESIZE


def memory_offer(total: int, available: int, cap_gib: float | None = None) -> int:
    """Return the bytes that a node offers to models, given its device's memory.

    The default is `MEMORY_SHARE` of the total, or less if other programs use more than the rest,
    down to `MIN_MEMORY_SHARE`. `cap_gib`, from `--memory`, sets it directly, up to the total.
    """
    if cap_gib is not None:
        return max(0, min(int(cap_gib * _GIB), total))
    return int(min(MEMORY_SHARE * total, max(MIN_MEMORY_SHARE * total, available)))


def estimate_carve_out(gpu_total: int) -> int:
    """Return the bytes that the firmware has set aside for an integrated GPU, as on a Strix Halo.

    The system does not count them as RAM. This is a lower bound, because the driver's `gpu_total`
    also includes an unknown share of the RAM.
    """
    return max(0, gpu_total - int(psutil.virtual_memory().total))


def device_name() -> str:
    """Return the processor's trade name, such as "Apple M3 Max"; never empty."""
    name = read_sysctl(_CPU_BRAND).rstrip(b"\0").decode() or _cpuinfo_name(Path("/proc/cpuinfo"))
    return name or platform.processor() or platform.machine() or "unknown processor"


def count_fast_cores(system: Path = Path("/")) -> int:
    """Count the physical cores without efficiency cores, for which other threads would wait."""
    cores = set()
    # Only Intel's hybrid processors have this list, such as "0-11,16".
    for first, last in re.findall(
        r"(\d+)-?(\d*)", _read_text(system / "sys/devices/cpu_core/cpus")
    ):
        for cpu in range(int(first), int(last or first) + 1):
            cores.add(
                _read_text(system / f"sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings")
            )
    apple_cores = _sysctl_number("hw.perflevel0.physicalcpu")
    return len(cores - {""}) or apple_cores or psutil.cpu_count(logical=False) or 1


def gpu_maker(system: Path = Path("/")) -> str:
    """Return "NVIDIA" or "AMD" if this machine has such a GPU and its driver; else ""."""
    maker, _ = find_gpus(system)
    return maker


def find_gpus(system: Path = Path("/")) -> tuple[str, list[str]]:
    """Return the maker of this machine's GPUs, and a label for each GPU that the driver lists."""
    nvidia = sorted(path.name for path in system.glob("proc/driver/nvidia/gpus/*"))
    if not nvidia:
        # Under WSL, only nvidia-smi lists the GPUs.
        nvidia = re.findall(r"^GPU \d+: (.*)", run_command("nvidia-smi", "-L"), re.M)
    if nvidia:
        return "NVIDIA", nvidia
    # AMD's driver (KFD) also lists CPUs, whose `gfx_target_version` is 0.
    nodes = sorted(system.glob("sys/class/kfd/kfd/topology/nodes/*/properties"))
    amd = re.findall(r"^gfx_target_version ([1-9]\d*)", "\n".join(map(_read_text, nodes)), re.M)
    maker = "AMD" if amd else ""
    return maker, amd


def nvidia_driver() -> str:
    """Return the version of NVIDIA's driver; "" if it does not work, as after an update before the
    reboot."""
    output = run_command("nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader")
    return output.partition("\n")[0].strip()


def lacks_uvm_device(system: Path = Path("/")) -> bool:
    """Return whether NVIDIA's kernel driver has a GPU, and /dev/nvidia-uvm is missing."""
    has_gpu = bool(glob("proc/driver/nvidia/gpus/*", root_dir=system))
    return has_gpu and not os.path.exists(system / "dev/nvidia-uvm")


def create_uvm_device(system: Path = Path("/")) -> None:
    """Try to create /dev/nvidia-uvm. An executor cannot, as its sandbox disables setuid."""
    if lacks_uvm_device(system):
        run_command(*CREATE_UVM_DEVICE.split())


def nvidia_capabilities() -> list[float]:
    """Return the compute capability of each NVIDIA GPU, such as 8.6 for an RTX 3090."""
    output = run_command("nvidia-smi", "--query-gpu=compute_cap", "--format=csv,noheader")
    return [float(number) for number in re.findall(r"^\d+\.\d+", output, re.M)]


def has_nvidia_card(system: Path = Path("/")) -> bool:
    """Return whether an NVIDIA GPU is on the PCI bus, with or without a driver."""
    return "NVIDIA" in display_controllers(system).values()


def display_controllers(system: Path = Path("/")) -> dict[str, str]:
    """Return the maker of each GPU on the PCI bus, with or without a driver, by its address."""
    makers = {}
    # Unlike `Path.glob`, this finds nothing in a directory that cannot be listed.
    for card in map(system.joinpath, sorted(glob("sys/bus/pci/devices/*", root_dir=system))):
        maker = _PCI_VENDORS.get(_read_text(card / "vendor").strip())
        if maker and _read_text(card / "class").startswith("0x03"):  # PCI class: display controller
            makers[card.name] = maker
    return makers


def identify_card_models(system: Path = Path("/")) -> list[str]:
    """Return the PCI ids of each GPU's model, which tell a new card from the old one in a slot."""
    names = ("vendor", "device", "subsystem_device", "revision")
    return [
        ":".join(_read_text(system / "sys/bus/pci/devices" / address / n).strip() for n in names)
        for address in display_controllers(system)
    ]


def vulkan_drivers(system: Path = Path("/")) -> list[str]:
    """Return the names of the Vulkan driver manifests, such as `radeon_icd.x86_64.json`."""
    patterns = (f"{prefix}/vulkan/icd.d/*.json" for prefix in _VULKAN_PREFIXES)
    paths = (path for pattern in patterns for path in glob(pattern, root_dir=system))
    return sorted(Path(path).name for path in paths)


def list_render_nodes(system: Path = Path("/")) -> list[str]:
    """Return the device files through which Vulkan reaches GPUs, relative to `system`."""
    return sorted(glob("dev/dri/renderD*", root_dir=system))


def is_gpu_access_denied(system: Path = Path("/")) -> bool:
    """Return whether the machine has render nodes, and this process may open none of them."""
    nodes = list_render_nodes(system)
    return bool(nodes) and not any(os.access(system / node, os.R_OK | os.W_OK) for node in nodes)


def gpu_memory_free(uuid: str, default: int) -> int:
    """Return the bytes that are free on an NVIDIA GPU; `default` if its driver does not say."""
    if not uuid:
        return default
    query = ("--query-gpu=memory.free", "--format=csv,noheader,nounits")
    mib = run_command("nvidia-smi", f"--id={uuid}", *query).strip()
    return int(mib) << 20 if mib.isdecimal() else default


def run_command(*command: str) -> str:
    """Return a command's stdout, or "" if the command is missing, fails or times out."""
    try:
        result = subprocess.run(command, capture_output=True, timeout=_GPU_TIMEOUT, check=True)
    except (OSError, subprocess.SubprocessError):
        return ""
    return result.stdout.decode(errors="replace")


def machine_key() -> str:
    """Identify the machine and the release. A measurement is valid for one key only."""
    return (
        f"pxd {pxd.__version__}, {device_name()}, {platform.machine()}, "
        f"{os.cpu_count()} cores, {memory_total()} bytes{_describe_wired_limit()}"
    )


def load_cached[ValueT](path: Path, key: str | None, kind: type[ValueT]) -> ValueT | None:
    """Return the value stored under `key`, decoded as `kind`; None if it must be measured.
    Without a key, return the value even if it is out of date."""
    try:
        cached = msgspec.json.decode(path.read_bytes(), type=_Cache)
        if key in (None, cached.key):
            return msgspec.json.decode(cached.value, type=kind)
    except FileNotFoundError:
        return None
    except (OSError, *DECODE_ERRORS) as error:
        log.warning("cannot read %s (%s); measuring again", path, error)
    return None


def save_cached(path: Path, key: str, value: msgspec.Struct) -> None:
    """Store a value for `load_cached`, replacing all others. Raises OSError."""
    content = _Cache(key=key, value=msgspec.Raw(msgspec.json.encode(value)))
    write_atomically(path, msgspec.json.format(msgspec.json.encode(content)))


def list_cached(directory: Path) -> list[Path]:
    """Return the files that `save_cached` has written there under a digest. Raises OSError."""
    paths = filter(Path.is_file, own_files.find(directory, r"[0-9a-f]{32}(\.json)?"))
    return [path for path in paths if path.read_bytes().startswith(b'{\n  "key":')]


class _Cache(msgspec.Struct, frozen=True):
    key: str
    value: msgspec.Raw


class CgroupMemory(NamedTuple):
    limit: int
    used: int


def cgroup_memory(
    root: Path = Path("/sys/fs/cgroup"), membership: Path = Path("/proc/self/cgroup")
) -> list[CgroupMemory]:
    """Return the limit and usage of every memory cgroup around this process, version 1 or 2.

    The page cache does not count as used, since the kernel drops it. The list is empty without
    cgroups. A group without a limit has a huge one or is left out.
    """
    file_names = (
        ("memory.max", "memory.current"),  # Version 2
        ("memory.limit_in_bytes", "memory.usage_in_bytes"),  # Version 1
    )
    usages = []
    for group in _find_memory_cgroups(root, membership):
        for limit_name, used_name in file_names:
            limit = _read_number(group / limit_name)
            if limit is None:
                continue
            used = _read_number(group / used_name)
            if used is not None:
                usages.append(CgroupMemory(limit, max(0, used - _read_page_cache_bytes(group))))
    return usages


def _find_memory_cgroups(root: Path, membership: Path) -> Iterator[Path]:
    """Yield the directories of this process's memory cgroup and of all its ancestors."""
    for line in _read_text(membership).splitlines():
        # A line is "id:controllers:path". Version 2 lists no controllers.
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        top = root / "memory" if controllers else root
        group = top / path.lstrip("/")
        # In a container the path may lead outside the mount; the limits are then at the top.
        while group != top and ".." not in group.parts and group.is_relative_to(top):
            yield group
            group = group.parent
        yield top


def _read_number(path: Path) -> int | None:
    text = _read_text(path).strip()
    return int(text) if text.isdecimal() else None


def _read_page_cache_bytes(group: Path) -> int:
    """Return a cgroup's page cache. In version 1, the `total_` entries include its children."""
    stats = dict(
        line.split(" ", 1) for line in _read_text(group / "memory.stat").splitlines() if " " in line
    )
    lists = ("inactive_file", "active_file")
    return sum(int(stats.get(f"total_{name}", stats.get(name, 0))) for name in lists)


def _read_text(path: Path) -> str:
    """Return a file's text, or "" if it cannot be read."""
    try:
        return path.read_text(encoding="utf-8")
    except OSError:
        return ""


def _cpuinfo_name(path: Path) -> str:
    for line in _read_text(path).splitlines():
        label, _, value = line.partition(":")
        if label.strip() in ("model name", "Model"):
            return value.strip()
    return ""


def _describe_wired_limit() -> str:
    """Return the part of `machine_key` for a GPU memory limit set on macOS; "" without one."""
    limit = _sysctl_number(_WIRED_LIMIT)
    return f", wired limit {limit} MB" if limit else ""


def _sysctl_number(name: str) -> int:
    return int.from_bytes(read_sysctl(name), sys.byteorder)


def read_sysctl(name: str) -> bytes:
    """Read a macOS kernel value. Returns b"" for an unknown name, and on other systems."""
    if not _sysctlbyname:
        return b""
    size = ctypes.c_size_t(0)
    if _sysctlbyname(name.encode(), None, ctypes.byref(size), None, ctypes.c_size_t(0)):
        return b""
    size.value *= 2  # A table may grow between the two calls.
    value = ctypes.create_string_buffer(size.value)
    if _sysctlbyname(name.encode(), value, ctypes.byref(size), None, ctypes.c_size_t(0)):
        return b""
    return value.raw[: size.value]
