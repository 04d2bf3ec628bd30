import msgspec

from pxd.cluster.membership.messages import Claim
from pxd.cluster.membership.signing import (
    decode_record,
    make_incarnation_proof,
    sign_goodbye,
    sign_record,
    verify_claim,
    verify_record,
)
from pxd.cluster.records import NodeRecord
from tests.support.signers import FakeSigner

SIGNER = FakeSigner("a")
RECORD = NodeRecord(id="a", name="a", incarnation=3, version=4, reserved_bytes=5)


def test_signed_record_verifies_and_decodes_to_the_original() -> None:
    sealed = sign_record(RECORD, SIGNER)
    assert (sealed.node, sealed.order) == ("a", (3, 4))
    assert verify_record(sealed, SIGNER)
    assert decode_record(sealed) == RECORD


def test_verify_record_fails_if_any_field_is_changed() -> None:
    sealed = sign_record(RECORD, SIGNER)
    for change in (
        {"node": "b"},
        {"incarnation": 4},
        {"version": 5},
        {"content": sealed.content + b"\0"},
        {"signature": bytes(64)},
    ):
        assert not verify_record(msgspec.structs.replace(sealed, **change), SIGNER)


def test_decode_record_rejects_an_envelope_that_mismatches_its_content() -> None:
    sealed = sign_record(RECORD, SIGNER)
    for change in ({"node": "b"}, {"incarnation": 4}, {"version": 5}, {"content": b"\xc1"}):
        assert decode_record(msgspec.structs.replace(sealed, **change)) is None


def test_goodbye_proof_is_valid_only_for_its_node_and_incarnation() -> None:
    proof = sign_goodbye("a", 3, SIGNER)
    assert verify_claim(Claim("a", "left", 3, "x", proof), SIGNER)
    assert not verify_claim(Claim("a", "left", 4, "x", proof), SIGNER)
    assert not verify_claim(Claim("b", "left", 3, "x", proof), SIGNER)
    assert not verify_claim(Claim("a", "left", 3, "x"), SIGNER)


def test_incarnation_proof_and_goodbye_proof_are_not_interchangeable() -> None:
    proof = make_incarnation_proof(sign_record(RECORD, SIGNER))
    assert verify_claim(Claim("a", "dead", 3, "x", proof), SIGNER)
    assert not verify_claim(Claim("a", "dead", 4, "x", proof), SIGNER)
    assert not verify_claim(Claim("b", "dead", 3, "x", proof), SIGNER)
    assert not verify_claim(Claim("a", "left", 3, "x", proof), SIGNER)
    assert not verify_claim(Claim("a", "left", 3, "x", proof[-64:]), SIGNER)
    assert not verify_claim(Claim("a", "dead", 3, "x", sign_goodbye("a", 3, SIGNER)), SIGNER)
