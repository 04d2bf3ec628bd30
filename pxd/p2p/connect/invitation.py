"""Gives the cluster's ticket, which has its key and addresses, to a machine that knows a code.

A member keeps an `Invitation` open for some minutes, and the new machine calls `redeem`. They run
SPAKE2, a password-authenticated key exchange: each sends one message, its *share*, and both derive
the same key if they have the same code. An eavesdropper learns nothing, and a participant can test
one guess. The new machine proves that it has the derived key. The member then sends the ticket,
encrypted with that key.

The code's first digits are public. A member checks only codes with its own prefix, so a code for
another member does not count as a wrong guess. The other digits are the secret.
"""

__lazy_modules__ = ["spake2", "spake2.ed25519_basic"]

import hmac
import logging
import math
import secrets
from collections.abc import Callable
from typing import Any, Literal

import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from spake2 import SPAKE2_A, SPAKE2_B, SPAKEError
from spake2.ed25519_basic import NotOnCurve

from pxd.identity import InvitationState, InvitationStatus
from pxd.p2p.transport.multistream import select_protocol
from pxd.p2p.transport.noise import TcpStream, Transport
from pxd.p2p.transport.yamux import StreamClosed
from pxd.wire import Buffer

log = logging.getLogger(__name__)

CODE_DIGITS = 9
PREFIX_DIGITS = 2
CODE_LIFETIME_S = 600.0
MAX_WRONG_GUESSES = 3
"""A code is void after this many wrong guesses. A new machine also tries its code on at most this
many machines, whatever names they take. So an attacker who plays both sides has twice as many
guesses at the secret digits."""

SHARE_BYTES = 33
PROOF_BYTES = 32
_LENGTH_BYTES = 2
_NONCE = bytes(12)
"""A fixed nonce is safe, because each key encrypts only one message."""

Reason = Literal["used", "void", "expired", "wrong", "unknown"]
"""Why a code was refused. "unknown": the machine did not make it."""

# Each message of the member begins with a tag. Its SPAKE2 share begins with "B" anyway.
_SHARE_TAG = b"B"
_TICKET_TAG = b"T"
_WRONG_TAG = b"w"
_REASON_BY_TAG: dict[bytes, Reason] = {
    b"u": "used",
    b"v": "void",
    b"e": "expired",
    _WRONG_TAG: "wrong",
}
_TAG_BY_REASON: dict[str, bytes] = {reason: tag for tag, reason in _REASON_BY_TAG.items()}


class InvitationRefused(Exception):
    """The other end gave no ticket."""

    def __init__(self, reason: Reason) -> None:
        super().__init__(reason)
        self.reason = reason


def join_protocol_name(code: str) -> str:
    """Return the protocol name, which contains the code's prefix."""
    return f"/pxd/join/1/{code[:PREFIX_DIGITS]}"


class Invitation:
    """A single-use code. The machine that proves it gets the result of `make_ticket`."""

    def __init__(self, make_ticket: Callable[[], str]) -> None:
        self.code = f"{secrets.randbelow(10**CODE_DIGITS):0{CODE_DIGITS}}"
        self.protocol = join_protocol_name(self.code)
        self._make_ticket = make_ticket
        self._expires_at = trio.current_time() + CODE_LIFETIME_S
        self._used_by = ""
        """The address of the machine that got the ticket; empty until one has."""
        self._wrong_callers: tuple[str, ...] = ()

    def state(self) -> InvitationState:
        if self._used_by:
            return "used"
        if len(self._wrong_callers) >= MAX_WRONG_GUESSES:
            return "void"
        return "open" if trio.current_time() < self._expires_at else "expired"

    def expire(self) -> None:
        """End the code now, also for a machine that has begun to show it."""
        self._expires_at = -math.inf

    def status(self) -> InvitationStatus:
        remaining_s = max(0.0, self._expires_at - trio.current_time())
        return InvitationStatus(
            self.code, self.state(), round(remaining_s, 1), self._used_by, self._wrong_callers
        )

    async def serve(self, stream: Transport, caller: str) -> None:
        """Answer `redeem`. The caller sets the deadline. Raises `StreamClosed`."""
        if self.state() != "open":
            await self._refuse(stream, caller)
            return
        spake = SPAKE2_B(self.code.encode())
        await stream.write(await trio.to_thread.run_sync(spake.start))
        key = await _derive_key(spake, await stream.read(SHARE_BYTES))
        proof = await stream.read(PROOF_BYTES)
        # Another machine may have been faster. There must be no `await` between this check and
        # recording the outcome, or parallel callers would get extra guesses.
        if self.state() != "open":
            await self._refuse(stream, caller)
        elif hmac.compare_digest(proof, _compute_proof(key)):
            self._used_by = caller
            log.warning("%s sent a valid invitation code and received the cluster key", caller)
            sealed = ChaCha20Poly1305(key).encrypt(_NONCE, self._make_ticket().encode(), None)
            await stream.write(_TICKET_TAG + len(sealed).to_bytes(_LENGTH_BYTES, "big") + sealed)
        else:
            self._wrong_callers = (*self._wrong_callers, caller)
            tries_left = MAX_WRONG_GUESSES - len(self._wrong_callers)
            consequence = (
                f"after {tries_left} more the code is invalid"
                if tries_left
                else "the code is now invalid"
            )
            log.warning("refused %s, which sent a wrong code; %s", caller, consequence)
            await stream.write(_WRONG_TAG)

    async def _refuse(self, stream: Transport, caller: str) -> None:
        state = self.state()
        log.warning("refused %s, which came for a code that is %s", caller, state)
        await stream.write(_TAG_BY_REASON[state])


class CodeAttempts:
    """Counts how many more machines may be shown the code. Parallel `redeem` calls share it."""

    def __init__(self) -> None:
        self.left = MAX_WRONG_GUESSES


async def redeem(code: str, stream: TcpStream, attempts: CodeAttempts) -> str:
    """Show `code` to the machine at the other end; return its ticket.

    Raises `InvitationRefused`, and `StreamClosed` if it does not follow the protocol. The caller
    sets the deadline.
    """
    try:
        await select_protocol(join_protocol_name(code), stream)
    except StreamClosed as error:
        raise InvitationRefused("unknown") from error
    spake = SPAKE2_A(code.encode())
    own_share = await trio.to_thread.run_sync(spake.start)
    await _expect_tag(_SHARE_TAG, stream)
    key = await _derive_key(spake, _SHARE_TAG + await stream.read(SHARE_BYTES - 1))
    # The proof lets the other end test one guess of the code.
    if not attempts.left:
        raise InvitationRefused("wrong")
    attempts.left -= 1
    await stream.write(own_share + _compute_proof(key))
    await _expect_tag(_TICKET_TAG, stream)
    size = int.from_bytes(await stream.read(_LENGTH_BYTES), "big")
    try:
        return ChaCha20Poly1305(key).decrypt(_NONCE, await stream.read(size), None).decode()
    except (InvalidTag, ValueError) as error:
        raise InvitationRefused("wrong") from error


async def _expect_tag(tag: bytes, stream: TcpStream) -> None:
    received = await stream.read(1)
    if received != tag:
        raise InvitationRefused(_REASON_BY_TAG.get(received, "unknown"))


async def _derive_key(spake: Any, share: Buffer) -> bytes:
    """Finish SPAKE2 and return the key. Raises `StreamClosed` for an invalid `share`."""
    try:
        return bytes(await trio.to_thread.run_sync(spake.finish, bytes(share)))
    except (SPAKEError, NotOnCurve, ValueError) as error:
        raise StreamClosed(f"no share of SPAKE2 ({error})") from error


def _compute_proof(key: bytes) -> bytes:
    return hmac.digest(key, b"pxd join 1", "sha256")
