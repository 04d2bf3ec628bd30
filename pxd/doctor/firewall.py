"""Finds this machine's firewalls, the ports that they block, and the commands that open them.

The tools called here only read. Most need root; the doctor then prints the command to run.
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
    iptables_chains,
    nft_chains,
    ufw_chains,
)
from pxd.views import formats

MDNS: Port = ("udp", 5353)
UFW_CONF = Path("/etc/ufw/ufw.conf")
MAC_FILTER = "/usr/libexec/ApplicationFirewall/socketfilterfw"
TIMEOUT_S = 3.0


class Firewall(msgspec.Struct, frozen=True):
    """A firewall that is active, or may be."""

    name: str
    blocked: Mapping[Port, Obstacle] = {}
    """The ports of pxd that it blocks, or may block."""
    list_command: str = ""
    """The command with which root can see its rules, if they are hidden from this process."""

    def ports(self, *, sure: bool) -> list[Port]:
        return [port for port, obstacle in self.blocked.items() if obstacle.sure is sure]


Firewalls = Sequence[Firewall] | None
"""None if the search took too long."""


async def run(*command: str) -> tuple[int, str] | None:
    """Return exit code and output; None if the program is not installed or takes too long."""
    program = shutil.which(command[0]) or shutil.which(command[0], path="/usr/sbin:/sbin")
    if program is None:
        return None
    with trio.move_on_after(TIMEOUT_S):
        done = await trio.run_process(
            [program, *command[1:]],
            capture_stdout=True,
            stderr=subprocess.DEVNULL,
            check=False,
            env={**os.environ, "LC_ALL": "C"},
        )
        return done.returncode, done.stdout.decode(errors="replace")
    return None


async def detect(ports: Sequence[Port]) -> list[Firewall]:
    """Find the firewalls that are active, or may be, and what they do with `ports`."""
    return await (_macos if sys.platform == "darwin" else _linux)(ports)


async def _linux(ports: Sequence[Port]) -> list[Firewall]:
    if front := await _ufw(ports) or await _firewalld(ports):
        # ufw and firewalld manage the rules of the tools below themselves.
        return [front]
    found = []
    for name, list_command, read in (
        ("nftables", "nft list ruleset", nft_chains),
        ("iptables", "iptables -S INPUT", iptables_chains),
    ):
        if result := await run(*list_command.split()):
            code, text = result
            if code:
                found.append(Firewall(name, list_command=f"sudo {list_command}"))
            elif chains := [chain for chain in read(text) if chain.rules or chain.drops]:
                return [*found, _filter(name, chains, ports)]
    return found


def _filter(name: str, chains: Sequence[Chain], ports: Sequence[Port]) -> Firewall:
    found = {port: find_obstacle(chains, port) for port in ports}
    return Firewall(name, {port: obstacle for port, obstacle in found.items() if obstacle})


async def _ufw(ports: Sequence[Port]) -> Firewall | None:
    list_command = "ufw status verbose"
    if (result := await run(*list_command.split())) is None:
        return None
    code, text = result
    if code == 0:
        return _filter("ufw", ufw_chains(text), ports) if "Status: active" in text else None
    try:
        enabled = "ENABLED=yes" in UFW_CONF.read_text()
    except OSError:
        enabled = True
    return Firewall("ufw", list_command=f"sudo {list_command}") if enabled else None


async def _firewalld(ports: Sequence[Port]) -> Firewall | None:
    if (await run("firewall-cmd", "--state") or (1, ""))[0]:
        return None
    code, zone = await run("firewall-cmd", "--list-all") or (1, "")
    if code:
        return Firewall("firewalld", list_command="sudo firewall-cmd --list-all")
    if "target: ACCEPT" in zone:
        return Firewall("firewalld")
    specs = " ".join(re.findall(r"^ *ports: (.*)", zone, re.MULTILINE))
    if re.search(r"^ *services:.*\bmdns\b", zone, re.MULTILINE):
        specs += " 5353/udp"
    closed = Obstacle("its default zone does not allow it", "", sure=True)
    return Firewall("firewalld", {port: closed for port in ports if not _is_in(port, specs)})


def _is_in(port: Port, specs: str) -> bool:
    """Whether `port` is in a list such as "8471-8472/tcp 5353/udp"."""
    spans = re.findall(rf"(\d+)(?:-(\d+))?/{port[0]}", specs)
    return any(int(low) <= port[1] <= int(high or low) for low, high in spans)


async def _macos(ports: Sequence[Port]) -> list[Firewall]:
    found = []
    _, result = await run(MAC_FILTER, "--getglobalstate") or (0, "")
    if state := re.search("State = ([12])", result):
        all_blocked = state[1] == "2"
        rule = "it blocks all incoming connections" if all_blocked else "it asks for each program"
        obstacle = Obstacle(rule, "", sure=all_blocked)
        found.append(Firewall("the macOS firewall", dict.fromkeys(ports, obstacle)))
    if "Status: Enabled" in (await run("pfctl", "-s", "info") or (0, ""))[1]:
        found.append(Firewall("pf", list_command="sudo pfctl -s rules"))
    return found


def listed(ports: Sequence[Port]) -> str:
    """List ports: "TCP 8471 and 8472, UDP 5353"."""
    by_kind = {kind: [str(number) for each, number in ports if each == kind] for kind, _ in ports}
    return ", ".join(f"{kind.upper()} {formats.listed(by_kind[kind])}" for kind in by_kind)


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
    """The remedy, and the commands that let `ports` through."""
    lines = [f"open {listed(ports)}:"]
    for port in ports:
        chain = firewall.blocked[port].chain
        commands = _COMMANDS[firewall.name].format(protocol=port[0], port=port[1], chain=chain)
        lines += commands.splitlines()
    return "\n".join(dict.fromkeys(lines))


def how_to_open(firewalls: Firewalls, ports: Sequence[Port]) -> str:
    """How to let others reach `ports`, given the firewalls that were found."""
    which = listed(ports)
    if firewalls is None:
        return f"let {which} through every firewall from there to here"
    for each in firewalls:
        if blocked := [port for port in each.ports(sure=True) if port in ports]:
            return f"open {listed(blocked)} in {each.name} on this machine, see `firewall`"
    for each in firewalls:
        if blocked := [port for port in each.ports(sure=False) if port in ports]:
            return f"{each.name} on this machine may be why; {_remedy(each, blocked)}"
    if commands := [each.list_command for each in firewalls if each.list_command]:
        what = f"check whether a firewall on this machine blocks {which}:"
        return "\n".join([what, *commands])
    return (
        "no firewall on this machine blocks them, so check the network between the machines: "
        f"routers, switches and cloud rules must let {which} through, and Wi-Fi guest networks "
        "isolate machines"
    )


def firewall(firewalls: Firewalls, reached: bool | None, listen: int) -> list[Finding]:
    """`reached` says whether others got through to the port `listen`; None if nobody could try.

    If a firewall certainly blocks a port, only this finding has the commands that open it.
    """
    if firewalls is None:
        return [findings.note("firewall", "the firewall's rules could not be read in time")]
    if not firewalls:
        return [findings.ok("firewall", "no firewall is active on this machine")]
    if active := [each for each in firewalls if not each.list_command]:
        return [_active(each, reached, ("tcp", listen)) for each in active]
    text = f"only root can see the rules of {formats.listed(each.name for each in firewalls)}"
    if reached:
        return [findings.ok("firewall", f"{text}; others can connect")]
    return [
        findings.note(
            "firewall", text, "\n".join(["list them:", *(f.list_command for f in firewalls)])
        )
    ]


def _active(each: Firewall, reached: bool | None, listen: Port) -> Finding:
    if blocked := each.ports(sure=True):
        found = [each.blocked[port] for port in blocked]
        why = dict.fromkeys(": ".join(filter(None, (one.chain, one.rule))) for one in found)
        text = f"{each.name} on this machine blocks {listed(blocked)} ({'; '.join(why)})"
        if listen in blocked and reached is False:
            return findings.problem("firewall", text, _remedy(each, blocked))
        if listen in blocked and reached:
            text += ", yet others can connect"
        return findings.warning("firewall", text, _remedy(each, blocked))
    if each.blocked and not reached:
        unknown = each.ports(sure=False)
        text = f"{each.name} is active; whether it lets {listed(unknown)} through depends on more "
        text += "than can be checked here"
        return findings.note(
            "firewall", text, f"if others cannot connect, {_remedy(each, unknown)}"
        )
    return findings.ok("firewall", f"{each.name} is active and lets pxd through")
