"""What people may call a node."""

import pytest

from pxd.admin.operations.find_node import resolve_node
from pxd.api_types.operations import NodeRef

ANNA, BEN, TWIN = (f"12D3KooW{letter * 44}" for letter in "ABC")
KNOWN = {ANNA: "anna", BEN: "ben", TWIN: "ben"}


@pytest.mark.parametrize("wanted", ["anna", ANNA, ANNA[:9]])
def test_resolve_node_accepts_name_id_or_id_prefix(wanted: str) -> None:
    assert resolve_node(wanted, KNOWN) == NodeRef(id=ANNA, name="anna")


@pytest.mark.parametrize("wanted", ["ben", "12D3KooW", "1"])
def test_resolve_node_asks_for_the_peer_id_if_ambiguous(wanted: str) -> None:
    with pytest.raises(LookupError, match=f"specify the peer id of one.*{BEN}"):
        resolve_node(wanted, KNOWN)


@pytest.mark.parametrize("wanted", ["", "ann", "12D3KooWD", "ben "])
def test_resolve_node_lists_known_machines_if_none_matches(wanted: str) -> None:
    with pytest.raises(LookupError, match="known machines: anna, ben, ben"):
        resolve_node(wanted, KNOWN)


def test_resolve_node_accepts_an_unknown_full_id_unless_known_only() -> None:
    stranger = "12D3KooW" + "D" * 44
    assert resolve_node(stranger, KNOWN) == NodeRef(id=stranger, name="")
    with pytest.raises(LookupError):
        resolve_node(stranger, KNOWN, known_only=True)


def test_resolve_node_prefers_a_name_over_an_id_prefix() -> None:
    assert resolve_node("12D3", KNOWN | {"x": "12D3"}).id == "x"
