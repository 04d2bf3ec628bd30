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


async def test_detect_firewalls_reports_active_ufw_instead_of_nftables(responders: Answers) -> None:
    responders |= {"ufw": (0, UFW.format(rules="")), "nft": (0, ruleset("drop"))}
    [found] = await firewall.detect_firewalls(PORTS)
    assert (found.name, found.certainly_blocked) == ("ufw", [LISTEN, DATA])


async def test_detect_firewalls_falls_back_to_nftables_if_front_ends_are_off(
    responders: Answers,
) -> None:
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
async def test_detect_firewalls_reads_blocked_ports_from_the_firewalld_zone(
    responders: Answers, target: str, services: str, ports: str, blocked: list[Port]
) -> None:
    zone = FIREWALLD.format(target=target, services=services, ports=ports)
    responders |= {"firewall-cmd --state": (0, "running"), "firewall-cmd --list-all": (0, zone)}
    [found] = await firewall.detect_firewalls(PORTS)
    assert (found.name, found.certainly_blocked) == ("firewalld", blocked)


async def test_detect_firewalls_is_empty_without_tools_or_rules(responders: Answers) -> None:
    assert await firewall.detect_firewalls(PORTS) == []
    responders |= {"nft": (0, ""), "iptables": (0, "-P INPUT ACCEPT\n")}
    assert await firewall.detect_firewalls(PORTS) == []


async def test_detect_firewalls_without_root_gives_sudo_list_commands(
    responders: Answers, tmp_path: Path
) -> None:
    responders |= {"ufw": REFUSED, "nft": REFUSED, "iptables": REFUSED}
    assert [each.list_command for each in await firewall.detect_firewalls(PORTS)] == [
        "sudo ufw status verbose"
    ]
    (tmp_path / "ufw.conf").write_text("# the usual\nENABLED=no\n")
    commands = [each.list_command for each in await firewall.detect_firewalls(PORTS)]
    assert commands == ["sudo nft list ruleset", "sudo iptables -S INPUT"]


@pytest.mark.parametrize(("state", "sure", "unsure"), [(0, [], []), (1, [], PORTS), (2, PORTS, [])])
async def test_detect_firewalls_maps_macos_firewall_state_to_blocked_ports(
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


async def test_run_command_returns_code_and_output_or_none_if_not_installed() -> None:
    assert await firewall.run_command("no-such-firewall-tool") is None
    assert await firewall.run_command(sys.executable, "-c", "print('out'); exit(3)") == (3, "out\n")


def blocking(name: str, *ports: Port, is_certain: bool = True) -> Firewall:
    rule = Obstacle("tcp dport 8471 drop", "inet f in", is_certain=is_certain)
    return Firewall(name, dict.fromkeys(ports, rule))


HIDDEN = Firewall("nftables", list_command="sudo nft list ruleset")


@pytest.mark.parametrize(
    ("reached", "level"), [(False, "problem"), (None, "warning"), (True, "warning")]
)
def test_check_firewall_names_the_blocking_rule_and_the_command_to_fix_it(
    reached: bool | None, level: str
) -> None:
    found = only(firewall.check_firewall([blocking("nftables", LISTEN)], reached, 8471))
    assert found.level == level
    assert "blocks TCP 8471 (inet f in: tcp dport 8471 drop)" in found.text
    assert ("yet others" in found.text) is (reached is True)
    assert "sudo nft insert rule inet f in tcp dport 8471 accept" in found.remedy.splitlines()


def test_blocked_data_port_is_only_a_warning() -> None:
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
def test_remedy_has_each_firewalls_unblock_command_once(name: str, command: str) -> None:
    found = only(firewall.check_firewall([blocking(name, DATA, MDNS)], None, 8471))
    assert found.remedy.splitlines().count(command) == 1


def test_check_firewall_is_ok_if_no_port_is_blocked() -> None:
    assert only(firewall.check_firewall([Firewall("ufw")], True, 8471)).level == "ok"
    assert only(firewall.check_firewall([], None, 8471)).level == "ok"


def test_unreadable_or_uncertain_rules_are_a_note_unless_peers_connect() -> None:
    assert only(firewall.check_firewall([HIDDEN], True, 8471)).level == "ok"
    found = only(firewall.check_firewall([HIDDEN], False, 8471))
    assert found.level == "note"
    assert "sudo nft list ruleset" in found.remedy
    uncertain = blocking("the macOS firewall", LISTEN, is_certain=False)
    assert only(firewall.check_firewall([uncertain], None, 8471)).level == "note"
    assert only(firewall.check_firewall([uncertain], True, 8471)).level == "ok"
    assert only(firewall.check_firewall(None, None, 8471)).level == "note"


def test_how_to_open_advice_matches_the_detected_firewall() -> None:
    uncertain = blocking("iptables", LISTEN, is_certain=False)
    assert "see `firewall`" in how_to_open([blocking("ufw", LISTEN)], [LISTEN])
    assert "iptables on this machine may be why" in how_to_open([uncertain], [LISTEN])
    assert "sudo nft list ruleset" in how_to_open([HIDDEN], [LISTEN])
    assert "routers" in how_to_open([], [LISTEN, DATA])
    assert "TCP 8471 and 8472" in how_to_open(None, [LISTEN, DATA])
