"""Sample firewall rules, and the ports to check against them."""

from pxd.doctor.firewall_rules import Port

LISTEN: Port = ("tcp", 8471)
DATA: Port = ("tcp", 8472)


def ruleset(*rules: str, policy: str = "accept", hook: str = "input") -> str:
    """As `nft list ruleset` prints it."""
    kind = f"type filter hook {hook} priority filter; policy {policy};"
    body = "".join(f"\t\t{line}\n" for line in (kind, *rules))
    return (
        "table inet filter {\n\tset banned {\n\t\ttype ipv4_addr\n\t}\n\n"
        f"\tchain helper {{\n\t\tdrop\n\t}}\n\n\tchain in {{\n{body}\t}}\n}}\n"
    )


UFW = """\
Status: active
Logging: on (low)
Default: deny (incoming), allow (outgoing), disabled (routed)
New profiles: skip

To                         Action      From
--                         ------      ----
22/tcp                     ALLOW IN    Anywhere
{rules}
8471/tcp (v6)              ALLOW IN    Anywhere (v6)
"""
