"""Names the device file that CUDA lacks, as after a reboot."""

from pathlib import Path

from pxd.doctor import findings
from pxd.doctor.findings import Finding
from pxd.executors.unusable_gpu import NO_UVM_DEVICE, NO_UVM_DEVICE_HINT
from pxd.machine import hardware


def check_cuda(system: Path = Path("/")) -> list[Finding]:
    if not hardware.lacks_uvm_device(system):
        return []
    return [findings.warning("engine", NO_UVM_DEVICE, NO_UVM_DEVICE_HINT)]
