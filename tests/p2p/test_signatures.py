"""Keys are those inside libp2p's peer ids."""

import os

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from hypothesis import given
from hypothesis import strategies as st
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.peer.id import ID

from pxd.p2p.signatures import NodeSigner

SEED = b"s" * 32
SIGNER = NodeSigner(SEED)
NODE = ID.from_pubkey(create_new_key_pair(SEED).public_key).to_base58()
SIGNATURE = SIGNER.sign(b"so it is")


def test_verify_accepts_signature_only_for_same_node_and_message() -> None:
    other = ID.from_pubkey(create_new_key_pair(os.urandom(32)).public_key).to_base58()
    assert len(SIGNATURE) == 64
    assert NodeSigner(b"t" * 32).verify(NODE, b"so it is", SIGNATURE)
    assert not SIGNER.verify(NODE, b"so it is not", SIGNATURE)
    assert not SIGNER.verify(other, b"so it is", SIGNATURE)
    assert not SIGNER.verify(NODE, b"so it is", SIGNATURE[:-1])


@pytest.mark.parametrize(
    "node",
    [
        "",
        "me",
        "0OIl",
        "\u00e9\ud83d" * 9,
        "1" + NODE,
        NODE + " ",
        NODE[:-1],
        "1" * 128,
        "z" * 10_000,
    ],
)
def test_verify_returns_false_for_malformed_peer_id(node: str) -> None:
    assert not SIGNER.verify(node, b"so it is", SIGNATURE)


def test_verify_returns_false_for_secp256k1_peer_id() -> None:
    key = ec.generate_private_key(ec.SECP256K1()).public_key()
    point = key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
    # An identity multihash of 37 bytes, around libp2p's protobuf for a key of type 2.
    node = ID(bytes([0, 37, 8, 2, 18, 33]) + point).to_base58()
    assert node.startswith("16Uiu2")
    assert not SIGNER.verify(node, b"so it is", SIGNATURE)


@given(st.binary(max_size=60), st.binary(max_size=80))
def test_verify_returns_false_for_random_peer_id_and_signature(
    inside: bytes, signature: bytes
) -> None:
    assert not SIGNER.verify(ID(inside).to_base58(), b"so it is", signature)
