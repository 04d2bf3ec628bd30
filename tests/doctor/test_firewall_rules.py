"""Rules of packet filters: what they do with a new connection."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.doctor.firewall_rules import (
    Chain,
    Port,
    find_obstacle,
    parse_iptables_chains,
    parse_nft_chains,
    parse_ufw_chains,
)
from tests.doctor.rulesets import DATA, LISTEN, UFW, ruleset

MDNS: Port = ("udp", 5353)


def verdict(chains: list[Chain], port: Port) -> str:
    obstacle = find_obstacle(chains, port)
    return "open" if obstacle is None else "blocked" if obstacle.is_certain else "unknown"


@pytest.mark.parametrize(
    ("rules", "policy", "expected"),
    [
        ([], "accept", "open"),
        ([], "drop", "blocked"),
        (["tcp dport 8471 drop"], "accept", "blocked"),
        (["tcp dport 8471 counter packets 3 bytes 180 reject"], "accept", "blocked"),
        (["tcp dport { 22, 8000-9000 } drop"], "accept", "blocked"),
        (["tcp dport 22 drop"], "accept", "open"),
        (["udp dport 8471 drop"], "accept", "open"),
        (["th dport 8471 drop"], "accept", "blocked"),
        (["tcp dport 8471-8472 accept"], "drop", "open"),
        (["ct state established,related accept"], "drop", "blocked"),
        (["ct state { established, related } accept"], "drop", "blocked"),
        (["ct state invalid drop"], "accept", "open"),
        (["tcp dport 8471 ct state new drop"], "accept", "blocked"),
        (['iif "lo" accept', 'iifname "lo" accept'], "drop", "blocked"),
        (["meta l4proto tcp drop"], "accept", "blocked"),
        (["meta l4proto { udp, sctp } drop"], "accept", "open"),
        (["ip6 nexthdr ipv6-icmp accept", "icmp type echo-request accept"], "drop", "blocked"),
        (["ip saddr 10.0.0.5 accept"], "drop", "unknown"),
        (["ip saddr 10.0.0.5 drop"], "accept", "unknown"),
        (["ip saddr @banned drop"], "drop", "blocked"),
        (["ip saddr 10.0.0.5 drop", "tcp dport 8471 accept"], "drop", "unknown"),
        (["jump helper"], "accept", "unknown"),
        (["tcp dport 22 jump helper"], "drop", "blocked"),
        (["tcp dport vmap { 22 : accept, 80 : drop }"], "accept", "unknown"),
        (['tcp dport 8471 log prefix "drop: " level warn'], "accept", "open"),
        (["limit rate 5/second accept"], "drop", "unknown"),
        (['tcp dport 8471 accept comment "or drop"', "drop"], "accept", "open"),
        (["drop", "tcp dport 8471 accept"], "accept", "blocked"),
        (["tcp dport != 22 drop"], "accept", "unknown"),
    ],
)
def test_nftables_rules_classify_a_port_as_open_blocked_or_unknown(
    rules: list[str], policy: str, expected: str
) -> None:
    assert verdict(parse_nft_chains(ruleset(*rules, policy=policy)), LISTEN) == expected


def test_find_obstacle_names_the_blocking_rule_or_policy() -> None:
    rules = ["ip saddr 10.0.0.5 drop", "tcp dport { 22, 8471 } drop"]
    found = find_obstacle(parse_nft_chains(ruleset(*rules)), LISTEN)
    assert found
    assert (found.chain, found.rule) == ("inet filter in", "tcp dport { 22, 8471 } drop")
    by_policy = find_obstacle(parse_nft_chains(ruleset(policy="drop")), LISTEN)
    assert by_policy
    assert by_policy.rule == "its policy is to drop"


def test_parse_nft_chains_ignores_non_input_chains() -> None:
    assert parse_nft_chains(ruleset("drop", hook="forward")) == []
    assert parse_nft_chains("") == []


def test_a_chain_with_a_comment_is_read() -> None:
    commented = ruleset(policy="drop").replace("type filter", 'comment "mine"\n\t\ttype filter')
    assert find_obstacle(parse_nft_chains(commented), LISTEN) is not None


def test_port_is_blocked_if_any_chain_drops_it() -> None:
    both = parse_nft_chains(
        ruleset("tcp dport 8471 accept", policy="drop") + ruleset("tcp dport 8471 drop")
    )
    assert verdict(both, LISTEN) == "blocked"


TYPICAL = """\
-P INPUT DROP
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A INPUT -i lo -j ACCEPT
-A INPUT -p tcp -m tcp --dport 22 -m comment --comment "let -j DROP in" -j ACCEPT
-A INPUT -p tcp -m multiport --dports 80,8471:8480 -j ACCEPT
-A INPUT -p icmp -j ACCEPT
-A INPUT -j LOG --log-prefix "dropped: "
-A INPUT -s 10.0.0.0/8 -p udp -m udp --dport 9999 -j ACCEPT
"""


@pytest.mark.parametrize(
    ("text", "port", "expected"),
    [
        ("-P INPUT ACCEPT\n", LISTEN, "open"),
        ("-P INPUT DROP\n", LISTEN, "blocked"),
        (TYPICAL, LISTEN, "open"),
        (TYPICAL, DATA, "open"),
        (TYPICAL, ("tcp", 22), "open"),
        (TYPICAL, MDNS, "blocked"),
        (TYPICAL, ("udp", 9999), "unknown"),
        ("-P INPUT ACCEPT\n-A INPUT -p tcp --dport 8471 -j REJECT --reject-with x\n", LISTEN,
         "blocked"),
        ("-P INPUT ACCEPT\n-A INPUT ! -s 10.0.0.1/32 -p tcp -j DROP\n", LISTEN, "unknown"),
        ("-P INPUT ACCEPT\n-A INPUT ! -p udp -j DROP\n", LISTEN, "unknown"),
        ("-P INPUT ACCEPT\n-A INPUT -j ufw-before-input\n", LISTEN, "unknown"),
        ("-P INPUT ACCEPT\n-A INPUT -p tcp --dport 8471\n", LISTEN, "open"),
    ],
)  # fmt: skip
def test_iptables_rules_classify_a_port_as_open_blocked_or_unknown(
    text: str, port: Port, expected: str
) -> None:
    assert verdict(parse_iptables_chains(text), port) == expected


@given(st.lists(st.sampled_from([*"-!", "-p", "tcp", "--dport", "8471", "-j", "DROP", "-A"])))
def test_malformed_iptables_rules_do_not_raise(tokens: list[str]) -> None:
    text = f"-P INPUT ACCEPT\n-A INPUT {' '.join(tokens)}\n"
    assert verdict(parse_iptables_chains(text), LISTEN) in ("open", "blocked", "unknown")


@pytest.mark.parametrize(
    ("rules", "blocked"),
    [
        ("", [LISTEN, DATA]),
        ("8471/tcp                   ALLOW IN    Anywhere                   # pxd", [DATA]),
        ("8471:8472/tcp              ALLOW IN    Anywhere", []),
        ("8471                       LIMIT IN    Anywhere", [DATA]),
        ("Anywhere                   ALLOW IN    Anywhere", []),
        ("Anywhere                   ALLOW OUT   Anywhere", [LISTEN, DATA]),
        ("8471:8472/udp              ALLOW IN    Anywhere", [LISTEN, DATA]),
    ],
)
def test_ufw_default_deny_blocks_ports_without_an_allow_in_rule(
    rules: str, blocked: list[Port]
) -> None:
    text = UFW.format(rules=rules)
    ports = (LISTEN, DATA, MDNS)
    assert [port for port in ports if verdict(parse_ufw_chains(text), port) == "blocked"] == blocked
    allowing = parse_ufw_chains(text.replace("deny (incoming)", "allow (incoming)"))
    assert {verdict(allowing, port) for port in ports} == {"open"}


def test_ufw_deny_rule_blocks_only_its_port() -> None:
    text = UFW.format(rules="8472/tcp                   DENY IN     Anywhere")
    chains = parse_ufw_chains(text.replace("deny (incoming)", "allow (incoming)"))
    assert (verdict(chains, LISTEN), verdict(chains, DATA)) == ("open", "blocked")


@pytest.mark.parametrize(
    "rule",
    [
        "8471/tcp  ALLOW IN  10.0.0.0/8",
        "OpenSSH  ALLOW IN  Anywhere",
        "10.0.0.5 8471/tcp  ALLOW IN  Anywhere",
    ],
)
def test_ufw_address_or_app_specific_allow_rule_gives_unknown(rule: str) -> None:
    assert verdict(parse_ufw_chains(UFW.format(rules=rule)), LISTEN) == "unknown"
