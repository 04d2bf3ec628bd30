"""The hints on why a node is alone."""

from pxd.cluster.records import FormerMember
from pxd.p2p.connect.refusals import Refusal
from pxd.p2p.discovery.mdns import DiscoveredNode, DiscoveryStatus
from pxd.serving.status.hints import get_connection_hints

NOTHING = DiscoveryStatus("", (), ())


def hinted(
    discovered: DiscoveryStatus = NOTHING,
    *refusals: Refusal,
    connected: bool = False,
    expects_peers: bool = True,
    former_members: tuple[FormerMember, ...] = (),
    uptime: float = 60.0,
) -> list[str]:
    return get_connection_hints(
        discovered,
        refusals,
        connected=connected,
        expects_peers=expects_peers,
        former_members=former_members,
        uptime=uptime,
        now=1000.0,
    )


def test_a_node_that_is_alone_says_why() -> None:
    foreign = DiscoveryStatus(
        "", (), (DiscoveredNode("x", ("/ip4/10.0.0.9/tcp/8471/p2p/x",), 3.0),)
    )
    [another, doctor] = hinted(foreign)
    assert "another cluster key is on this network, at 10.0.0.9" in another
    assert "pxd doctor" in doctor
    assert hinted(foreign, connected=True) == []
    assert "no route" in hinted(DiscoveryStatus("no route", (), ()))[0]
    dial = Refusal("10.0.0.2:8471", "y", "connection refused", 990.0)
    shut = Refusal(
        "10.0.0.3:8471", "z", "wrong-key", 995.0, "refused by 10.0.0.3: get a ticket", True
    )
    old = Refusal("10.0.0.4:8471", "z", "wrong-key", 100.0, "long ago")
    assert hinted(NOTHING, old, dial, shut)[:2] == [
        "refused by 10.0.0.3: get a ticket",
        "cannot connect to 10.0.0.2:8471: connection refused",
    ]


def test_a_node_that_was_never_meant_to_have_company_is_left_alone() -> None:
    assert hinted(expects_peers=False) == []
    assert hinted(uptime=5.0) == []
    assert len(hinted()) == 1


def test_an_offline_machine_is_not_expected_to_answer() -> None:
    failed_dial = Refusal("10.0.0.2:8471", "laptop", "is pxd running on that machine?", 990.0)
    offline = FormerMember("laptop", 1, "dead", 900.0)
    assert hinted(NOTHING, failed_dial, expects_peers=False)
    assert not hinted(NOTHING, failed_dial, former_members=(offline,))
