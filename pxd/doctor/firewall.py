"""Finds this machine's firewalls, the ports that they block, and the commands that open them.

The tools called here only read. Most need root; the doctor then prints the command to run.

`detect_firewalls` queries the tools, and `check_firewall` turns the result into findings.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
import trio

from pxd.doctor import findings
from pxd.doctor.findings import Finding
from pxd.doctor.firewall_rules import (
    Chain,
    Obstacle,
    Port,
    find_obstacle,
    parse_iptables_chains,
    parse_nft_chains,
    parse_ufw_chains,
)
from pxd.views import formats

MDNS: Port = ("udp", 5353)
UFW_CONF = Path("/etc/ufw/ufw.conf")
MAC_FILTER = "/usr/libexec/ApplicationFirewall/socketfilterfw"
TIMEOUT_S = 3.0
_NOT_RUN = (1, "")
"""Stands in for the exit code and output of a program that is missing or too slow."""


class Firewall(msgspec.Struct, frozen=True):
    """A firewall that is active, or may be."""

    name: str
    blocked: Mapping[Port, Obstacle] = {}
    """The ports of pxd that it blocks, or may block."""
    list_command: str = ""
    """The command with which root can see its rules, if they are hidden from this process."""

    @property
    def has_hidden_rules(self) -> bool:
        return bool(self.list_command)

    @property
    def certainly_blocked(self) -> list[Port]:
        return [port for port, obstacle in self.blocked.items() if obstacle.is_certain]

    @property
    def possibly_blocked(self) -> list[Port]:
        return [port for port, obstacle in self.blocked.items() if not obstacle.is_certain]


Firewalls = Sequence[Firewall] | None
"""None if the search took too long."""


async def run_command(*command: str) -> tuple[int, str] | None:
    """Return exit code and output; None if the program is not installed or takes too long."""
    program = shutil.which(command[0]) or shutil.which(command[0], path="/usr/sbin:/sbin")
    if program is None:
        return None
    with trio.move_on_after(TIMEOUT_S):
        process = await trio.run_process(
            [program, *command[1:]],
            capture_stdout=True,
            stderr=subprocess.DEVNULL,
            check=False,
            env={**os.environ, "LC_ALL": "C"},
        )
        return process.returncode, process.stdout.decode(errors="replace")
    return None


async def detect_firewalls(ports: Sequence[Port]) -> list[Firewall]:
    """Find the firewalls that are active, or may be, and what they do with `ports`."""
    on_mac = sys.platform == "darwin"
    if on_mac:
        return await _detect_macos(ports)
    return await _detect_linux(ports)


async def _detect_linux(ports: Sequence[Port]) -> list[Firewall]:
    frontend = await _detect_ufw(ports) or await _detect_firewalld(ports)
    if frontend:
        # ufw and firewalld manage the rules of the tools below themselves.
        return [frontend]
    firewalls = []
    for name, list_command, parse_chains in (
        ("nftables", "nft list ruleset", parse_nft_chains),
        ("iptables", "iptables -S INPUT", parse_iptables_chains),
    ):
        result = await run_command(*list_command.split())
        if result is None:
            continue
        code, text = result
        if code != 0:  # Most likely, it needs root.
            firewalls.append(Firewall(name, list_command=f"sudo {list_command}"))
            continue
        chains = [chain for chain in parse_chains(text) if chain.rules or chain.drops]
        if chains:
            return [*firewalls, _evaluate_chains(name, chains, ports)]
    return firewalls


def _evaluate_chains(name: str, chains: Sequence[Chain], ports: Sequence[Port]) -> Firewall:
    obstacles = {port: find_obstacle(chains, port) for port in ports}
    return Firewall(name, {port: obstacle for port, obstacle in obstacles.items() if obstacle})


async def _detect_ufw(ports: Sequence[Port]) -> Firewall | None:
    list_command = "ufw status verbose"
    result = await run_command(*list_command.split())
    if result is None:
        return None
    code, text = result
    if code == 0:
        if "Status: active" not in text:
            return None
        return _evaluate_chains("ufw", parse_ufw_chains(text), ports)
    try:
        # Without root, only the configuration file tells whether ufw is on.
        enabled = "ENABLED=yes" in UFW_CONF.read_text(encoding="utf-8")
    except OSError:
        enabled = True
    return Firewall("ufw", list_command=f"sudo {list_command}") if enabled else None


async def _detect_firewalld(ports: Sequence[Port]) -> Firewall | None:
    code, _ = await run_command("firewall-cmd", "--state") or _NOT_RUN
    if code:
        return None
    code, zone = await run_command("firewall-cmd", "--list-all") or _NOT_RUN
    if code:
        return Firewall("firewalld", list_command="sudo firewall-cmd --list-all")
    if "target: ACCEPT" in zone:
        return Firewall("firewalld")
    specs = " ".join(re.findall(r"^ *ports: (.*)", zone, re.MULTILINE))
    if re.search(r"^ *services:.*\bmdns\b", zone, re.MULTILINE):
        specs += " 5353/udp"
    closed = Obstacle("its default zone does not allow it", "", is_certain=True)
    return Firewall(
        "firewalld", {port: closed for port in ports if not _is_port_listed(port, specs)}
    )


def _is_port_listed(port: Port, specs: str) -> bool:
    """Whether `port` is in a list such as "8471-8472/tcp 5353/udp"."""
    protocol, number = port
    spans = re.findall(rf"(\d+)(?:-(\d+))?/{protocol}", specs)
    return any(int(low) <= number <= int(high or low) for low, high in spans)


async def _detect_macos(ports: Sequence[Port]) -> list[Firewall]:
    firewalls = []
    _, result = await run_command(MAC_FILTER, "--getglobalstate") or _NOT_RUN
    # State 0 is off, 1 is on, and 2 blocks everything.
    if state := re.search("State = ([12])", result):
        all_blocked = state[1] == "2"
        rule = "it blocks all incoming connections" if all_blocked else "it asks for each program"
        obstacle = Obstacle(rule, "", is_certain=all_blocked)
        firewalls.append(Firewall("the macOS firewall", dict.fromkeys(ports, obstacle)))
    _, pf_info = await run_command("pfctl", "-s", "info") or _NOT_RUN
    if "Status: Enabled" in pf_info:
        firewalls.append(Firewall("pf", list_command="sudo pfctl -s rules"))
    return firewalls


def format_ports(ports: Sequence[Port]) -> str:
    """List ports: "TCP 8471 and 8472, UDP 5353"."""
    by_protocol: dict[str, list[str]] = {}
    for protocol, number in ports:
        by_protocol.setdefault(protocol, []).append(str(number))
    return ", ".join(
        f"{protocol.upper()} {formats.format_list(numbers)}"
        for protocol, numbers in by_protocol.items()
    )


_COMMANDS = {
    "ufw": "sudo ufw allow {port}/{protocol}",
    "firewalld": "sudo firewall-cmd --permanent --add-port={port}/{protocol}\n"
    "sudo firewall-cmd --reload",
    "nftables": "sudo nft insert rule {chain} {protocol} dport {port} accept",
    "iptables": "sudo iptables -I INPUT -p {protocol} --dport {port} -j ACCEPT",
    "the macOS firewall": f"sudo {MAC_FILTER} --setblockall off\n"
    f"sudo {MAC_FILTER} --add {sys.executable}\n"
    f"sudo {MAC_FILTER} --unblockapp {sys.executable}",
}


def _remedy(firewall: Firewall, ports: Sequence[Port]) -> str:
    """Return a remedy with the commands that let `ports` through."""
    lines = [f"open {format_ports(ports)}:"]
    for port in ports:
        chain = firewall.blocked[port].chain
        protocol, number = port
        commands = _COMMANDS[firewall.name].format(protocol=protocol, port=number, chain=chain)
        lines += commands.splitlines()
    # A repeated command, such as a reload, must follow all the others.
    last_occurrences = [line for index, line in enumerate(lines) if line not in lines[index + 1 :]]
    return "\n".join(last_occurrences)


def how_to_open(firewalls: Firewalls, ports: Sequence[Port]) -> str:
    """Say how to let others reach `ports`, given the firewalls that were found."""
    port_list = format_ports(ports)
    if firewalls is None:
        return f"let {port_list} through every firewall from there to here"
    for detected in firewalls:
        if blocked := [port for port in detected.certainly_blocked if port in ports]:
            return (
                f"open {format_ports(blocked)} in {detected.name} on this machine, see `firewall`"
            )
    for detected in firewalls:
        if blocked := [port for port in detected.possibly_blocked if port in ports]:
            return f"{detected.name} on this machine may be why; {_remedy(detected, blocked)}"
    if commands := [detected.list_command for detected in firewalls if detected.has_hidden_rules]:
        heading = f"check whether a firewall on this machine blocks {port_list}:"
        return "\n".join([heading, *commands])
    return (
        "no firewall on this machine blocks them, so check the network between the machines: "
        f"routers, switches and cloud rules must let {port_list} through, and Wi-Fi guest networks "
        "isolate machines"
    )


def check_firewall(
    firewalls: Firewalls, is_reachable: bool | None, listen_port: int
) -> list[Finding]:
    """Report this machine's firewalls, and which of pxd's ports they block.

    `is_reachable` says whether others got through to the port `listen_port`; None if nobody could
    try. If a firewall certainly blocks a port, only this finding has the commands that open it.
    """
    if firewalls is None:
        return [
            findings.note("firewall", "the firewall's rules could not be read in time", "try again")
        ]
    if not firewalls:
        return [findings.ok("firewall", "no firewall is active on this machine")]
    if readable := [detected for detected in firewalls if not detected.has_hidden_rules]:
        port: Port = ("tcp", listen_port)
        return [_check_active(detected, is_reachable, port) for detected in readable]
    text = (
        f"only root can see the rules of "
        f"{formats.format_list(detected.name for detected in firewalls)}"
    )
    if is_reachable:
        return [findings.ok("firewall", f"{text}; others can connect")]
    commands = [detected.list_command for detected in firewalls]
    return [findings.note("firewall", text, "\n".join(["list them:", *commands]))]


def _describe_obstacle(obstacle: Obstacle) -> str:
    return ": ".join(part for part in (obstacle.chain, obstacle.rule) if part)


def _check_active(detected: Firewall, is_reachable: bool | None, listen_port: Port) -> Finding:
    """Judge a firewall whose rules are known.

    It is a problem only if it certainly blocks the listen port and peers have failed to connect.
    """
    if blocked := detected.certainly_blocked:
        rules = dict.fromkeys(_describe_obstacle(detected.blocked[port]) for port in blocked)
        text = (
            f"{detected.name} on this machine blocks {format_ports(blocked)} ({'; '.join(rules)})"
        )
        if listen_port in blocked and is_reachable is False:
            return findings.problem("firewall", text, _remedy(detected, blocked))
        if listen_port in blocked and is_reachable:
            text += ", yet others can connect"
        return findings.warning("firewall", text, _remedy(detected, blocked))
    if detected.blocked and not is_reachable:
        unknown = detected.possibly_blocked
        text = (
            f"{detected.name} is active; whether it lets {format_ports(unknown)} through "
            "depends on more than can be checked here"
        )
        return findings.note(
            "firewall", text, f"if others cannot connect, {_remedy(detected, unknown)}"
        )
    return findings.ok("firewall", f"{detected.name} is active and lets pxd through")
