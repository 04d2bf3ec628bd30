import logging
from pathlib import Path

import pytest

from pxd.p2p.address import address_book
from pxd.p2p.address.address_book import AddressBook
from pxd.p2p.address.multiaddrs import Address

PEER = "12D3KooWK99VoVxNE7XzyBwXEzW7xhK7Gpv85r9F3V3fyKSUKPH5"
OTHER = "12D3KooWJWoaqZhDaoEFshF7Rh1bpY9ohihFhzcW6d69Lr2NASuq"


def test_working_address_is_listed_first_and_survives_save_and_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    book = AddressBook(tmp_path / "peers.json")
    book.load()
    told = tuple(Address("192.0.2.1", port, PEER) for port in range(1, 50))
    book.learn(PEER, told)
    assert len(book.addresses(PEER)) == address_book.MAX_ADDRESSES_PER_PEER
    book.mark_working(told[7])
    book.learn(PEER, told[:3])
    assert book.addresses(PEER) == (told[7], *told[:3])
    book.learn(OTHER, (Address("192.0.2.2", 1, OTHER),))
    assert book.has_unsaved_changes
    book.save(book.snapshot())
    assert not book.has_unsaved_changes
    assert (tmp_path / "peers.json").stat().st_mode & 0o777 == 0o600

    monkeypatch.setattr("time.time", lambda: 1e10)
    again = AddressBook(tmp_path / "peers.json")
    again.load()
    assert again.known_peers() == (PEER,)
    assert again.addresses(PEER) == (told[7], *told[:3])


def test_ipv6_zone_is_stripped_and_learn_returns_whether_addresses_changed() -> None:
    book = AddressBook(Path("/nonexistent/peers.json"))
    here, there = Address("fe80::1", 1, PEER), Address("192.0.2.1", 1, PEER)
    assert book.learn(PEER, (here, there))
    book.mark_working(here._replace(host="fe80::1%eth0"))
    assert book.addresses(PEER) == (here, there)
    assert not book.learn(PEER, (there, here))
    # What worked is kept although the peer no longer announces it, and yet counts as a change.
    assert book.learn(PEER, (there,))
    assert book.addresses(PEER) == (here, there)
    assert book.learn(PEER, (here, there))
    assert not book.learn(OTHER, ())


def test_oldest_peers_are_evicted_beyond_max_peers() -> None:
    book = AddressBook(Path("/nonexistent/peers.json"))
    for number in range(address_book.MAX_PEERS + 100):
        peer = f"peer{number}"
        book.learn(peer, (Address("192.0.2.1", 1, peer),))
        book.mark_seen(peer)
    assert len(book.known_peers()) == address_book.MAX_PEERS
    assert not book.addresses("peer0")


def test_peers_without_addresses_are_evicted_beyond_max_peers() -> None:
    book = AddressBook(Path("/nonexistent/peers.json"))
    peers = [f"peer{number}" for number in range(3 * address_book.MAX_PEERS)]
    for peer in peers:
        book.mark_seen(peer)
    assert book.known_peers() == tuple(peers[-address_book.MAX_PEERS :])


def test_a_damaged_file_is_reported_and_ignored(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "peers.json"
    path.write_bytes(b'[{"peer": 3}]')
    book = AddressBook(path)
    with caplog.at_level(logging.WARNING, "pxd.p2p"):
        book.load()
    assert str(path) in caplog.text
    assert book.known_peers() == ()


def test_has_saved_peers_is_true_only_for_seen_peer_or_corrupt_file(tmp_path: Path) -> None:
    path = tmp_path / "peers.json"
    assert not address_book.has_saved_peers(path)
    book = AddressBook(path)
    book.learn(PEER, (Address("192.0.2.1", 1, PEER),))
    book.save(book.snapshot())
    assert not address_book.has_saved_peers(path), "heard of is not met"
    book.mark_seen(PEER)
    book.save(book.snapshot())
    assert address_book.has_saved_peers(path)
    path.write_bytes(b"\xff")
    assert address_book.has_saved_peers(path), "better safe than sorry"
