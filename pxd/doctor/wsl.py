"""Recognizes WSL 2's NAT, behind which no other machine finds or reaches a node."""

import platform
from contextlib import suppress

import psutil
import trio

from pxd.doctor import findings
from pxd.doctor.findings import Finding

_WSL_VM = "{40E0AC32-46A5-438A-A0B2-2B479E8F2E90}"
"""What Hyper-V's firewall calls WSL on every machine."""


async def detect_networking_mode() -> str:
    """Return WSL 2's networking mode, such as "nat" or "mirrored"; empty outside of WSL 2."""
    # WSL 1 writes "Microsoft" with a capital, and shares the network of Windows.
    if "microsoft" not in platform.release():
        return ""
    with suppress(OSError):  # Old releases lack the program, and so do containers.
        command = ["wslinfo", "--networking-mode"]
        process = await trio.run_process(
            command, capture_stdout=True, capture_stderr=True, check=False
        )
        if not process.returncode:
            return process.stdout.decode(errors="replace").strip()
    # Guess from an interface that mirrored networking adds.
    return "mirrored" if "loopback0" in psutil.net_if_addrs() else "nat"


def check_nat(mode: str | None, ports: tuple[int, int]) -> list[Finding]:
    """Warn if WSL runs behind NAT, with the commands that switch it to mirrored networking."""
    if mode != "nat":
        return []
    listen_port, data_port = ports
    rule = f"New-NetFirewallHyperVRule -VMCreatorId '{_WSL_VM}' -Direction Inbound"
    remedy = (
        "let WSL share the network of Windows 11: add the first two lines to "
        "%UserProfile%\\.wslconfig, and run the others in PowerShell as an administrator:",
        "[wsl2]",
        "networkingMode=mirrored",
        f"{rule} -Name pxd -DisplayName pxd -Protocol TCP -LocalPorts {listen_port},{data_port}",
        f"{rule} -Name pxd-mdns -DisplayName pxd-mdns -Protocol UDP -LocalPorts 5353",
        "wsl --shutdown",
    )
    text = "WSL runs behind NAT, so other machines can neither find this one nor connect to it"
    return [findings.warning("wsl", text, "\n".join(remedy))]
