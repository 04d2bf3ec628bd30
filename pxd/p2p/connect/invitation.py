"""Gives the cluster's ticket to a machine whose user knows a short code.

A member keeps an `Invitation` open for some minutes, and the new machine shows it the code with
`redeem`. They run SPAKE2 on the member's port: both get the same key if both have the same code.
Whoever listens learns nothing about either, and whoever takes part can test one guess. The new
machine proves first that it has the key. The member then sends the ticket, encrypted with it.

The code begins with a prefix, which is no secret: a member checks only codes with its own prefix,
so that a code for another member costs it no try. The other digits are the secret.
"""

import hmac
import logging
import secrets
from collections.abc import Callable
from typing import Any, Literal

import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from spake2 import SPAKE2_A, SPAKE2_B, SPAKEError
from spake2.ed25519_basic import NotOnCurve

from pxd.identity import InvitationState, InvitationStatus
from pxd.p2p.transport.multistream import select
from pxd.p2p.transport.noise import TcpStream, Transport
from pxd.p2p.transport.yamux import StreamClosed
from pxd.wire import Buffer

log = logging.getLogger("pxd.p2p")

DIGITS, PREFIX_DIGITS = 9, 2
LASTS_S = 600.0
TRIES = 3
"""A code is void after as many wrong ones. A new machine also shows it to no more than so many that
do not know it."""

SHARE_BYTES, PROOF_BYTES = 33, 32
_ONLY_ONCE = bytes(12)
"""The nonce. Each key encrypts one message."""

Reason = Literal["used", "void", "expired", "wrong", "unknown"]
"""Why a code was refused. "unknown": the machine did not make it."""

_SHARE, _TICKET = b"B", b"T"
_WORDS: dict[bytes, Reason] = {b"u": "used", b"v": "void", b"e": "expired", b"w": "wrong"}
"""How a member begins its messages. Its share of SPAKE2 has that first byte anyway."""


class InvitationRefused(Exception):
    """The other end gave no ticket."""

    def __init__(self, reason: Reason) -> None:
        super().__init__(reason)
        self.reason = reason


def protocol_of(code: str) -> str:
    """The protocol name, which contains the code's prefix."""
    return f"/pxd/join/1/{code[:PREFIX_DIGITS]}"


class Invitation:
    """Lets one machine in. `ticket` is called when it has shown the code."""

    def __init__(self, ticket: Callable[[], str]) -> None:
        self.code = f"{secrets.randbelow(10**DIGITS):0{DIGITS}}"
        self.protocol = protocol_of(self.code)
        self._ticket = ticket
        self._until = trio.current_time() + LASTS_S
        self._used_by = ""
        self._wrong: tuple[str, ...] = ()

    def state(self) -> InvitationState:
        if self._used_by:
            return "used"
        if len(self._wrong) >= TRIES:
            return "void"
        return "open" if trio.current_time() < self._until else "expired"

    def view(self) -> InvitationStatus:
        left = max(0.0, self._until - trio.current_time())
        return InvitationStatus(self.code, self.state(), round(left, 1), self._used_by, self._wrong)

    async def serve(self, stream: Transport, caller: str) -> None:
        """Answer `redeem`. The caller sets the deadline. Raises `StreamClosed`."""
        if self.state() != "open":
            await self._refuse(stream, caller)
            return
        side = SPAKE2_B(self.code.encode())
        await stream.write(await trio.to_thread.run_sync(side.start))
        key = await _agree(side, await stream.read(SHARE_BYTES))
        proof = await stream.read(PROOF_BYTES)
        # Another machine may have been faster. Nothing waits from here to the verdict.
        if self.state() != "open":
            await self._refuse(stream, caller)
        elif hmac.compare_digest(proof, _proof(key)):
            self._used_by = caller
            log.warning("%s sent a valid invitation code and received the cluster key", caller)
            sealed = ChaCha20Poly1305(key).encrypt(_ONLY_ONCE, self._ticket().encode(), None)
            await stream.write(_TICKET + len(sealed).to_bytes(2, "big") + sealed)
        else:
            self._wrong = (*self._wrong, caller)
            left = TRIES - len(self._wrong)
            after = f"after {left} more the code is invalid" if left else "the code is now invalid"
            log.warning("refused %s, which sent a wrong code; %s", caller, after)
            await stream.write(b"w")

    async def _refuse(self, stream: Transport, caller: str) -> None:
        state = self.state()
        log.warning("refused %s, which came for a code that is %s", caller, state)
        [word] = [word for word, reason in _WORDS.items() if reason == state]
        await stream.write(word)


class CodeAttempts:
    """Counts the machines that were shown a code and did not know it."""

    def __init__(self) -> None:
        self.left = TRIES


async def redeem(code: str, stream: TcpStream, attempts: CodeAttempts) -> str:
    """Show `code` to the machine at the other end; return its ticket.

    Raises `InvitationRefused`, and `StreamClosed` if it does not follow the protocol. The caller
    sets the deadline.
    """
    try:
        await select(protocol_of(code), stream)
    except StreamClosed as error:
        raise InvitationRefused("unknown") from error
    side = SPAKE2_A(code.encode())
    mine = await trio.to_thread.run_sync(side.start)
    await _expect(_SHARE, stream)
    key = await _agree(side, _SHARE + await stream.read(SHARE_BYTES - 1))
    # The proof tells the other end whether what it took for the code is right.
    if not attempts.left:
        raise InvitationRefused("wrong")
    attempts.left -= 1
    await stream.write(mine + _proof(key))
    await _expect(_TICKET, stream)
    size = int.from_bytes(await stream.read(2), "big")
    try:
        return ChaCha20Poly1305(key).decrypt(_ONLY_ONCE, await stream.read(size), None).decode()
    except (InvalidTag, ValueError) as error:
        raise InvitationRefused("wrong") from error


async def _expect(word: bytes, stream: TcpStream) -> None:
    heard = await stream.read(1)
    if heard != word:
        raise InvitationRefused(_WORDS.get(heard, "unknown"))


async def _agree(side: Any, share: Buffer) -> bytes:
    """The key that SPAKE2 yields. Raises `StreamClosed` for a share that is none."""
    try:
        return bytes(await trio.to_thread.run_sync(side.finish, bytes(share)))
    except (SPAKEError, NotOnCurve, ValueError) as error:
        raise StreamClosed(f"no share of SPAKE2 ({error})") from error


def _proof(key: bytes) -> bytes:
    return hmac.digest(key, b"pxd join 1", "sha256")
