"""Which firewall is there, what it blocks, and the commands that open it."""

import sys
from pathlib import Path

import pytest

from pxd.doctor import firewall
from pxd.doctor.firewall import MDNS, Firewall, Port, how_to_open
from pxd.doctor.firewall_rules import Obstacle
from tests.doctor.rulesets import DATA, LISTEN, UFW, ruleset

from .fakes import only

PORTS = [LISTEN, DATA, MDNS]
FIREWALLD = """\
public (default, active)
  target: {target}
  interfaces: eth0
  services: dhcpv6-client {services}
  ports: {ports}
  source-ports: 1-9999/tcp
"""
REFUSED = 1, ""
Answers = dict[str, tuple[int, str]]


@pytest.fixture
def responders(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Answers:
    """What the system's tools say, by their first two words; others are not installed."""
    found: Answers = {}

    async def run(*command: str) -> tuple[int, str] | None:
        return found.get(" ".join(command[:2])) or found.get(command[0])

    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(firewall, "UFW_CONF", tmp_path / "ufw.conf")
    monkeypatch.setattr(firewall, "run_command", run)
    return found


async def test_a_front_end_speaks_for_the_rules_beneath(responders: Answers) -> None:
    responders |= {"ufw": (0, UFW.format(rules="")), "nft": (0, ruleset("drop"))}
    [found] = await firewall.detect_firewalls(PORTS)
    assert (found.name, found.certainly_blocked) == ("ufw", [LISTEN, DATA])


async def test_a_front_end_that_is_off_says_nothing(responders: Answers) -> None:
    responders |= {"ufw": (0, "Status: inactive"), "firewall-cmd": (252, "not running")}
    responders["nft"] = 0, ruleset("tcp dport 8471 drop")
    [found] = await firewall.detect_firewalls(PORTS)
    assert (found.name, found.certainly_blocked) == ("nftables", [LISTEN])


@pytest.mark.parametrize(
    ("target", "services", "ports", "blocked"),
    [
        ("default", "", "", [LISTEN, DATA, MDNS]),
        ("default", "mdns", "8471-8472/tcp", []),
        ("default", "", "8471/tcp 5353/udp", [DATA]),
        ("default", "", "8471/udp", [LISTEN, DATA, MDNS]),
        ("ACCEPT", "", "", []),
    ],
)
async def test_firewalld(
    responders: Answers, target: str, services: str, ports: str, blocked: list[Port]
) -> None:
    zone = FIREWALLD.format(target=target, services=services, ports=ports)
    responders |= {"firewall-cmd --state": (0, "running"), "firewall-cmd --list-all": (0, zone)}
    [found] = await firewall.detect_firewalls(PORTS)
    assert (found.name, found.certainly_blocked) == ("firewalld", blocked)


async def test_nothing_there_and_nothing_set(responders: Answers) -> None:
    assert await firewall.detect_firewalls(PORTS) == []
    responders |= {"nft": (0, ""), "iptables": (0, "-P INPUT ACCEPT\n")}
    assert await firewall.detect_firewalls(PORTS) == []


async def test_not_being_root(responders: Answers, tmp_path: Path) -> None:
    responders |= {"ufw": REFUSED, "nft": REFUSED, "iptables": REFUSED}
    assert [each.list_command for each in await firewall.detect_firewalls(PORTS)] == [
        "sudo ufw status verbose"
    ]
    (tmp_path / "ufw.conf").write_text("# the usual\nENABLED=no\n")
    commands = [each.list_command for each in await firewall.detect_firewalls(PORTS)]
    assert commands == ["sudo nft list ruleset", "sudo iptables -S INPUT"]


@pytest.mark.parametrize(("state", "sure", "unsure"), [(0, [], []), (1, [], PORTS), (2, PORTS, [])])
async def test_macos(
    responders: Answers,
    monkeypatch: pytest.MonkeyPatch,
    state: int,
    sure: list[Port],
    unsure: list[Port],
) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    responders[firewall.MAC_FILTER] = 0, f"Firewall is as it is. (State = {state})"
    found = await firewall.detect_firewalls(PORTS)
    assert [port for each in found for port in each.certainly_blocked] == sure
    assert [port for each in found for port in each.possibly_blocked] == unsure
    responders["pfctl"] = 0, "Status: Enabled for 0 days"
    assert (await firewall.detect_firewalls(PORTS))[-1].list_command == "sudo pfctl -s rules"


async def test_tools_are_asked_and_may_be_absent() -> None:
    assert await firewall.run_command("no-such-firewall-tool") is None
    assert await firewall.run_command(sys.executable, "-c", "print('out'); exit(3)") == (3, "out\n")


def blocking(name: str, *ports: Port, is_certain: bool = True) -> Firewall:
    rule = Obstacle("tcp dport 8471 drop", "inet f in", is_certain=is_certain)
    return Firewall(name, dict.fromkeys(ports, rule))


HIDDEN = Firewall("nftables", list_command="sudo nft list ruleset")


@pytest.mark.parametrize(
    ("reached", "level"), [(False, "problem"), (None, "warning"), (True, "warning")]
)
def test_a_blocked_port_is_named_with_the_command(reached: bool | None, level: str) -> None:
    found = only(firewall.check_firewall([blocking("nftables", LISTEN)], reached, 8471))
    assert found.level == level
    assert "blocks TCP 8471 (inet f in: tcp dport 8471 drop)" in found.text
    assert ("yet others" in found.text) is (reached is True)
    assert "sudo nft insert rule inet f in tcp dport 8471 accept" in found.remedy.splitlines()


def test_only_the_data_port_is_no_problem() -> None:
    assert only(firewall.check_firewall([blocking("ufw", DATA)], False, 8471)).level == "warning"


@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("ufw", "sudo ufw allow 8472/tcp"),
        ("firewalld", "sudo firewall-cmd --permanent --add-port=5353/udp"),
        ("iptables", "sudo iptables -I INPUT -p udp --dport 5353 -j ACCEPT"),
        ("the macOS firewall", f"sudo {firewall.MAC_FILTER} --unblockapp {sys.executable}"),
    ],
)
def test_commands(name: str, command: str) -> None:
    found = only(firewall.check_firewall([blocking(name, DATA, MDNS)], None, 8471))
    assert found.remedy.splitlines().count(command) == 1


def test_firewalls_in_good_order() -> None:
    assert only(firewall.check_firewall([Firewall("ufw")], True, 8471)).level == "ok"
    assert only(firewall.check_firewall([], None, 8471)).level == "ok"


def test_what_cannot_be_determined() -> None:
    assert only(firewall.check_firewall([HIDDEN], True, 8471)).level == "ok"
    found = only(firewall.check_firewall([HIDDEN], False, 8471))
    assert found.level == "note"
    assert "sudo nft list ruleset" in found.remedy
    uncertain = blocking("the macOS firewall", LISTEN, is_certain=False)
    assert only(firewall.check_firewall([uncertain], None, 8471)).level == "note"
    assert only(firewall.check_firewall([uncertain], True, 8471)).level == "ok"
    assert only(firewall.check_firewall(None, None, 8471)).level == "note"


def test_how_to_open_goes_by_what_was_found() -> None:
    uncertain = blocking("iptables", LISTEN, is_certain=False)
    assert "see `firewall`" in how_to_open([blocking("ufw", LISTEN)], [LISTEN])
    assert "iptables on this machine may be why" in how_to_open([uncertain], [LISTEN])
    assert "sudo nft list ruleset" in how_to_open([HIDDEN], [LISTEN])
    assert "routers" in how_to_open([], [LISTEN, DATA])
    assert "TCP 8471 and 8472" in how_to_open(None, [LISTEN, DATA])
