"""Reads a packet filter's rules, and decides whether they let a new connection through.

It reads rules as text. A rule with parts that it does not understand counts as one that may apply.

A chain is a list of rules, of which the first that matches decides. Each rule is reduced to the set
of its possible outcomes for one port: accept, drop, or go on to the next rule. A port is certainly
blocked if the walk through a chain can reach a drop but no accept.
"""

import re
from collections.abc import Sequence
from typing import Literal

import msgspec

Port = tuple[Literal["tcp", "udp"], int]

_NEVER = r"(?!)"
"""A pattern that matches nothing."""


class RuleSyntax(msgspec.Struct, frozen=True, kw_only=True):
    """Regular expressions for the parts of a rule. A part's value is its last matching group."""

    ignored: str
    """Parts that change neither which packets match nor what happens to them."""
    not_inbound: str
    """Marks a rule that does not concern traffic from outside."""
    state: str = _NEVER
    """The connection states that the rule matches."""
    protocol: str
    ports: str
    verdict: str


NFT = RuleSyntax(
    ignored=r'counter packets \d+ bytes \d+|comment "[^"]*"'
    r'|\blog\b( (prefix "[^"]*"|(level|group|flags|snaplen|queue-threshold) \S+))*',
    not_inbound=r'iif(name)? "lo"',
    state=r"ct state (\{.*?\}|[\w,]+)",
    protocol=r"(?:meta l4proto|ip protocol|ip6 nexthdr) (\{.*?\}|\w[\w-]*)"
    r"|\b(tcp|udp|icmp|icmpv6)(?= [a-z])",
    ports=r"(?:\bth)? dport (\{.*?\}|\d[\d-]*)",
    verdict=r"\b(accept|drop|reject|jump|goto|queue|return|vmap)\b.*",
)
IPTABLES = RuleSyntax(
    ignored=r'-A INPUT|-m \S+|--comment ("(\\.|[^"\\])*"|\S+)',
    not_inbound=r"-i lo\b",
    state=r"--(?:ct)?state (\S+)",
    protocol=r"-p (\S+)",
    ports=r"--dports? (\S+)",
    verdict=r"-[jg] (\S+).*",
)
UFW = RuleSyntax(
    ignored=r"#.*|\bIN\b|Anywhere",
    not_inbound=r"\b(OUT|FWD)\b|\(v6\)",
    protocol=r"/(tcp|udp)\b",
    ports=r"^(\d[\d:,]*)(?=[/\s])",
    verdict=r"\b(ALLOW|LIMIT|DENY|REJECT)\b",
)

_NEXT = "next"
_OUTCOMES = {
    **dict.fromkeys(("accept", "allow", "limit"), "accept"),
    **dict.fromkeys(("drop", "reject", "deny"), "drop"),
    # A rule without a verdict only counts or logs.
    **dict.fromkeys(("", "log", "nflog"), _NEXT),
}


class Chain(msgspec.Struct, frozen=True):
    """Rules that every packet to this machine passes."""

    dialect: RuleSyntax
    rules: Sequence[str]
    drops: bool
    """Whether it drops packets that no rule decides about."""
    name: str = ""
    """The name as nft's commands need it."""


class Obstacle(msgspec.Struct, frozen=True):
    """A rule or policy that blocks a port."""

    rule: str
    chain: str
    is_certain: bool
    """False if it also depends on conditions that are not checked here."""


def find_obstacle(chains: Sequence[Chain], port: Port) -> Obstacle | None:
    """Return what blocks new connections to `port`, or None if every chain lets them through."""
    per_chain = (_find_in_chain(chain, port) for chain in chains)
    obstacles = [obstacle for obstacle in per_chain if obstacle]
    return max(obstacles, key=lambda obstacle: obstacle.is_certain, default=None)


def _find_in_chain(chain: Chain, port: Port) -> Obstacle | None:
    """Find the rule that drops connections to `port`; not `is_certain` if another may accept
    them."""
    rule_by_outcome: dict[str, str] = {}
    for rule in chain.rules:
        outcomes = _possible_outcomes(rule, chain.dialect, port)
        rule_by_outcome |= dict.fromkeys(outcomes - {_NEXT}, rule)
        if _NEXT not in outcomes:
            break
    else:
        # The packet may pass all rules, so the policy decides. The text is shown only for a drop.
        rule_by_outcome["drop" if chain.drops else "accept"] = "its policy is to drop"
    if "drop" not in rule_by_outcome:
        return None
    return Obstacle(rule_by_outcome["drop"], chain.name, is_certain="accept" not in rule_by_outcome)


def _extract(pattern: str, text: str) -> tuple[str, str]:
    """Cut the first match out of `text`. Return its value ("" without a match) and the rest.

    For example, the pattern "-p (tcp|udp)" splits "-p tcp -j DROP" into "tcp" and " -j DROP".
    """
    match = re.search(pattern, text)
    if match is None:
        return "", text
    value = match[match.lastindex or 0]
    return value, text[: match.start()] + text[match.end() :]


def _possible_outcomes(rule: str, dialect: RuleSyntax, port: Port) -> set[str]:
    """Return what a rule may do with a new connection to `port`: accept, drop or pass it on."""
    rest = re.sub(dialect.ignored, "", rule)
    # Negated conditions such as "! -s 10.0.0.1" are not evaluated.
    rest = re.sub(r"! \S+ \S+", "!", rest)
    verdict, rest = _extract(dialect.verdict, rest)
    state, rest = _extract(dialect.state, rest)
    protocols, rest = _extract(dialect.protocol, rest)
    ports, rest = _extract(dialect.ports, rest)
    verdict = verdict.lower()

    port_ranges = re.findall(r"(\d+)(?:[-:](\d+))?", ports)
    protocol, number = port
    is_other_state = state and "new" not in state.lower()
    is_other_protocol = protocols and protocol not in re.findall(r"[\w-]+", protocols)
    if re.search(dialect.not_inbound, rest) or is_other_state or is_other_protocol:
        return {_NEXT}
    if port_ranges and not any(int(low) <= number <= int(high or low) for low, high in port_ranges):
        return {_NEXT}
    # Other verdicts, such as a jump to another chain, are not followed and may do anything.
    outcomes = {_OUTCOMES[verdict]} if verdict in _OUTCOMES else {"accept", "drop", _NEXT}
    if rest.strip():
        outcomes.add(_NEXT)  # The rule has conditions that are not understood, and may not match.
    return outcomes


def parse_nft_chains(ruleset: str) -> list[Chain]:
    """Extract the chains for incoming packets from `nft list ruleset`."""
    chains = []
    for table, body in re.findall(r"^table ((?:ip|inet) \S+) \{(.*?)^\}", ruleset, re.S | re.M):
        for name, text in re.findall(r"^\tchain (\S+) \{(.*?)^\t\}", body, re.S | re.M):
            lines = [line.strip() for line in text.strip().splitlines()]
            # A chain's own comment comes before its header.
            header, *rules = [line for line in lines if not line.startswith("comment ")] or [""]
            if "hook input" in header:
                chains.append(
                    Chain(NFT, rules, drops="policy drop" in header, name=f"{table} {name}")
                )
    return chains


def parse_iptables_chains(text: str) -> list[Chain]:
    """Parse the output of `iptables -S INPUT`."""
    policy, *rules = text.splitlines() or [""]
    return [Chain(IPTABLES, rules, policy == "-P INPUT DROP")]


def parse_ufw_chains(text: str) -> list[Chain]:
    """Parse the output of `ufw status verbose`."""
    rules = [line for line in text.splitlines() if re.search(rf"\s{UFW.verdict}\s", line)]
    # ufw lets multicast DNS in by default, see its before.rules.
    return [Chain(UFW, ["5353/udp ALLOW Anywhere", *rules], "allow (incoming)" not in text)]
