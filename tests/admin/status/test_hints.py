"""The hints on why a node is alone."""

import pytest
from msgspec.structs import replace

from pxd.admin.status.hints import REJECTION_SHOWN_S, get_connection_hints, with_other_protocols
from pxd.cluster.records import FormerMember
from pxd.doctor.versions_and_files import check_versions
from pxd.p2p.connect.refusals import Refusal
from pxd.p2p.discovery.mdns import DiscoveredNode, DiscoveryStatus
from pxd.views.status_text import StatusText
from tests.api.fakes import PEERS, node, serving_status
from tests.doctor.fakes import facts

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


def test_connection_hints_name_foreign_cluster_and_recent_refusals() -> None:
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


def test_no_connection_hints_if_no_peers_expected_or_just_started() -> None:
    assert hinted(expects_peers=False) == []
    assert hinted(uptime=5.0) == []
    assert len(hinted()) == 1


def test_failed_dial_to_known_offline_member_gives_no_hint() -> None:
    failed_dial = Refusal("10.0.0.2:8471", "laptop", "is pxd running on that machine?", 990.0)
    offline = FormerMember("laptop", 1, "dead", 900.0)
    assert hinted(NOTHING, failed_dial, expects_peers=False)
    assert not hinted(NOTHING, failed_dial, former_members=(offline,))


@pytest.mark.parametrize(
    ("reason", "behind", "where"), [("older", "ben", "there"), ("newer", "anna", "here")]
)
def test_the_machine_with_the_older_protocol_is_named(reason: str, behind: str, where: str) -> None:
    before = replace(serving_status(), nodes=[node("anna"), node("ben", state="dead")])
    names = {each.id: each.name for each in before.nodes}
    refusals = [Refusal("10.0.0.2:8471", PEERS["ben"], reason, 1000.0, by_peer=True)]
    status = with_other_protocols(before, refusals, names, 1001.0)
    text = StatusText(status)
    assert text.headline().text.startswith(f"{behind} needs `pxd update`")
    assert "offline" not in f"{text.headline()} {text.list_problems()}"
    [finding] = check_versions(facts(status=status))
    assert finding.text.startswith(f"{behind} runs an older pxd")
    assert (finding.level, finding.remedy) == ("problem", f"run `pxd update` {where}")

    del names[PEERS["ben"]]  # As for a machine that is joining.
    [machine] = with_other_protocols(before, refusals, names, 1001.0).outdated
    assert "the machine at 10.0.0.2" in f"{machine.name} {machine.problem}"
    assert with_other_protocols(before, refusals, names, 1000.0 + REJECTION_SHOWN_S) == before


def test_newer_protocol_of_non_member_does_not_trigger_update_hint() -> None:
    before = replace(serving_status(), nodes=[node("anna"), node("ben", state="dead")])
    names = {each.id: each.name for each in before.nodes} | {"kicked": "eve"}
    strangers = [Refusal("10.0.0.9", peer, "newer", 1000.0) for peer in ("unknown", "kicked")]
    assert with_other_protocols(before, strangers, names, 1001.0) == before
    member = Refusal("10.0.0.2", PEERS["ben"], "newer", 1000.0)
    assert with_other_protocols(before, [member], names, 1001.0).outdated


@pytest.mark.parametrize("is_denied", [False, True])
def test_machine_that_never_reached_its_cluster_is_not_healthy(
    is_denied: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.admin.status.hints.is_local_network_denied", lambda: is_denied)
    status = replace(serving_status(), nodes=[node("anna")], models=[], hints=hinted())
    assert StatusText(status).headline().text == "this machine has not reached its cluster"
