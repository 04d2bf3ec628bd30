"""Finds the RDMA devices of a Mac's Thunderbolt ports, for MLX's collective backend JACCL."""

import re
import subprocess
import sys
from contextlib import suppress

import trio

TIMEOUT_S = 1.5


async def active_rdma_devices() -> dict[str, str]:
    """Return the devices with a cable to another Mac, by interface; none on other systems."""
    on_mac = sys.platform == "darwin"
    if on_mac:
        # Before macOS 26.2 there is no such program.
        with trio.move_on_after(TIMEOUT_S), suppress(OSError):
            result = await trio.run_process(
                ["ibv_devinfo"], capture_stdout=True, stderr=subprocess.DEVNULL, check=False
            )
            return parse_devinfo(result.stdout.decode(errors="replace"))
    return {}


def parse_devinfo(output: str) -> dict[str, str]:
    """Read what `ibv_devinfo` prints. The device of the interface en2 is rdma_en2."""
    # Each device has a section that begins with a line like "hca_id: rdma_en2".
    sections = re.findall(r"hca_id:\s*(rdma_(\w{1,15}))\s(.*?)(?=hca_id:|\Z)", output, re.DOTALL)
    return {interface: device for device, interface, text in sections if "PORT_ACTIVE" in text}
