"""Accepts gossip only if it is genuine and within the limits per peer and per node.

The cheapest checks come first, so that a malicious member costs others little.

Throughout, `peer` is the member that sent an update, and `node` is the one that the update is
about. Each peer has a budget for the work that it causes, and each node one for how often its
record changes. Every check is charged to these budgets.
"""

from typing import Literal

import msgspec

from pxd.cluster.membership.dissemination import RECORD_BURST, RECORD_RATE
from pxd.cluster.membership.member_list import MemberTable
from pxd.cluster.membership.messages import Claim, SignedRecord
from pxd.cluster.membership.signing import Signer, decode_record, verify_claim, verify_record
from pxd.cluster.records import NodeRecord
from pxd.token_bucket import TokenBucket

IgnoredReason = Literal["forged", "full", "flood"]

PEER_RATE = 200.0
"""Work per second for one peer: signatures verified, plus records sent on request."""
PEER_BURST = 4096.0
"""How much such work a peer may cause at once."""
_FORGERY_COSTS = 32
"""The tokens that a bad signature costs the peer that sent it."""
_MAX_PEERS = 1024


class IgnoredUpdate(msgspec.Struct, frozen=True):
    """An update about `node` that came from `peer` and was ignored.

    `forged`: the signature is false or the record invalid. `full`: this node knows as many nodes as
    it may. `flood`: the peer sends too much, or the node changes its record too often; its latest
    record arrives later.
    """

    reason: IgnoredReason
    peer: str
    node: str


class _PeerLimits:
    def __init__(self) -> None:
        self.allowance = TokenBucket(PEER_RATE, PEER_BURST)
        self.reported: set[IgnoredReason] = set()


class GossipFilter:
    """Decides which updates to accept."""

    def __init__(self, table: MemberTable, signer: Signer) -> None:
        self._table = table
        self._signer = signer
        self._peers: dict[str, _PeerLimits] = {}
        # By node. Only verified records are charged, so a forger cannot silence another node.
        self._change_buckets: dict[str, TokenBucket] = {}
        self._ignored: list[IgnoredUpdate] = []
        self._full_warning_bucket = TokenBucket(1 / 60, 1.0)

    def accept_record(self, now: float, peer: str, signed: SignedRecord) -> NodeRecord | None:
        """Verify and decode another node's record. Return None if it is old or is refused."""
        member = self._table.members.get(signed.node)
        if member is not None and signed.order <= member.record.order:
            return None
        if member is None and self._table.is_full:
            if self._full_warning_bucket.take(now):
                self._ignored.append(IgnoredUpdate("full", peer, signed.node))
            return None
        bucket = self._change_buckets.get(signed.node)
        if bucket is not None and not bucket.has(now):
            self._report_once("flood", peer, signed.node)
            return None
        if not self.check_signature(now, peer, signed):
            return None
        record = decode_record(signed)
        if record is None:
            self._report_once("forged", peer, signed.node)
            return None
        if bucket is None:
            # Twice what an honest node sends, since its updates may arrive in bursts.
            bucket = TokenBucket(2 * RECORD_RATE, 2 * RECORD_BURST)
            self._change_buckets[signed.node] = bucket
        bucket.take(now)
        return record

    def check_signature(self, now: float, peer: str, signed: SignedRecord) -> bool:
        """Verify a record's signature. Also returns False if `peer` is over its rate limit."""
        if not self._charge_for_verification(now, peer, signed.node):
            return False
        is_valid = verify_record(signed, self._signer)
        if not is_valid:
            self._penalize_forgery(now, peer, signed.node)
        return is_valid

    def check_proof(self, now: float, peer: str, claim: Claim) -> bool:
        """Verify a claim's proof. Also returns False if `peer` is over its rate limit."""
        if not claim.proof or not self._charge_for_verification(now, peer, claim.node):
            return False
        is_valid = verify_claim(claim, self._signer)
        if not is_valid:
            self._penalize_forgery(now, peer, claim.node)
        return is_valid

    def limit_reply[T](self, now: float, peer: str, items: list[T]) -> list[T]:
        """Return as many of the requested items as the peer's budget allows, and charge for
        them."""
        return items[: self._get_limits(peer).allowance.take_up_to(now, len(items))]

    def forget(self, node: str) -> None:
        """Forget a node that is no longer in the table."""
        self._change_buckets.pop(node, None)

    def take_ignored(self) -> list[IgnoredUpdate]:
        """Return and clear the ignored updates that are worth logging.

        These are the first per peer and reason, and `full` once a minute.
        """
        ignored = self._ignored
        self._ignored = []
        return ignored

    def _charge_for_verification(self, now: float, peer: str, node: str) -> bool:
        if self._get_limits(peer).allowance.take(now):
            return True
        self._report_once("flood", peer, node)
        return False

    def _penalize_forgery(self, now: float, peer: str, node: str) -> None:
        """Blame the sender, since an honest member passes on only what it has verified."""
        self._get_limits(peer).allowance.take_up_to(now, _FORGERY_COSTS)
        self._report_once("forged", peer, node)

    def _report_once(self, reason: IgnoredReason, peer: str, node: str) -> None:
        reported = self._get_limits(peer).reported
        if reason not in reported:
            reported.add(reason)
            self._ignored.append(IgnoredUpdate(reason, peer, node))

    def _get_limits(self, peer: str) -> _PeerLimits:
        """Return a peer's budget. A new peer evicts the oldest one if there are too many."""
        if peer not in self._peers:
            if len(self._peers) >= _MAX_PEERS:
                del self._peers[next(iter(self._peers))]
            self._peers[peer] = _PeerLimits()
        return self._peers[peer]
