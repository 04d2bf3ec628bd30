"""Says why Vulkan cannot reach an AMD or Intel GPU."""

from collections.abc import Sequence
from ctypes.util import find_library
from pathlib import Path

from pxd.cluster.records import Device
from pxd.doctor import findings
from pxd.doctor.findings import Finding
from pxd.machine import hardware
from pxd.machine.install_advice import get_bundled_backend, how_to_add

_DRIVER_PREFIXES = {"AMD": ("radeon", "amd"), "Intel": ("intel",)}
_INTEL_INTEGRATED = "0000:00:02.0"
"""The PCI address of the graphics in Intel's processors, which are seldom faster than the CPU."""


def check_vulkan(devices: Sequence[Device], system: Path = Path("/")) -> list[Finding]:
    """Report what the machine's GPUs lack, unless llama.cpp has a GPU among `devices`."""
    if any(device.kind != "cpu" and device.can_run_format(gguf=True) for device in devices):
        return []
    has_backend = get_bundled_backend() == "vulkan"
    next_step = "run `pxd restart`" if has_backend else how_to_add("llama.cpp")
    results = []
    for address, maker in hardware.display_controllers(system).items():
        if maker not in _DRIVER_PREFIXES:
            continue
        if not _has_driver(maker, system):
            text = f"the {maker} GPU has no Vulkan driver, so GGUF models cannot use it"
            remedy = (
                "install one (on Debian and Ubuntu, `sudo apt install mesa-vulkan-drivers`), "
                f"then {next_step}"
            )
        elif hardware.is_gpu_access_denied(system):
            text = f"this user may not open the {maker} GPU in /dev/dri, so models cannot use it"
            remedy = (
                "run `sudo usermod -aG render $USER` and log in again; for the system service, "
                "run `sudo pxd service install` again"
            )
        else:
            continue
        report = findings.note if address == _INTEL_INTEGRATED else findings.warning
        results.append(report("engine", text, remedy))
    # Identical GPUs give identical findings; keep one.
    return list(dict.fromkeys(results))


def _has_driver(maker: str, system: Path) -> bool:
    manifests = hardware.vulkan_drivers(system)
    has_manifest = any(name.startswith(_DRIVER_PREFIXES[maker]) for name in manifests)
    return has_manifest and find_library("vulkan") is not None
