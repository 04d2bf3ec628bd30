"""Encrypts an offloaded block, so that only somebody who has its tokens can read it.

The key is derived from the block's hash, which covers all tokens up to the block's end, and which
is never stored. A file is the AES-256-GCM ciphertext, the nonce and the tag. The nonce is random
because the same tokens can give slightly different values in another batch.
"""

import hmac
import os
from typing import BinaryIO

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from pxd.scheduler.blocks import BlockHash

_NONCE_BYTES = 12
_TAG_BYTES = 16
OVERHEAD_BYTES = _NONCE_BYTES + _TAG_BYTES
_PIECE_BYTES = 1 << 20
"""A second buffer of a whole block would cost more in page faults than the cipher does."""


def derive_key(block_hash: BlockHash, stage: str) -> bytes:
    """Return a block's key. It differs between stages, so a misplaced file cannot be decrypted."""
    return hmac.digest(block_hash, b"pxd block key 1" + stage.encode(), "sha256")


def write_encrypted(file: BinaryIO, key: bytes, data: memoryview) -> None:
    nonce = os.urandom(_NONCE_BYTES)
    encryptor = Cipher(algorithms.AES256(key), modes.GCM(nonce)).encryptor()
    piece = memoryview(bytearray(min(len(data), _PIECE_BYTES)))
    for start in range(0, len(data), _PIECE_BYTES):
        file.write(piece[: encryptor.update_into(data[start : start + _PIECE_BYTES], piece)])
    file.write(encryptor.finalize() + nonce + encryptor.tag)


def read_decrypted(file: BinaryIO, key: bytes, size: int) -> bytearray | None:
    """Return the `size` bytes that were written with `key`; None if the file holds others."""
    trailer = os.pread(file.fileno(), OVERHEAD_BYTES, size)
    if len(trailer) != OVERHEAD_BYTES:
        return None
    mode = modes.GCM(trailer[:_NONCE_BYTES], trailer[_NONCE_BYTES:])
    decryptor = Cipher(algorithms.AES256(key), mode).decryptor()
    data = bytearray(size)
    for start in range(0, size, _PIECE_BYTES):
        piece = file.read(min(_PIECE_BYTES, size - start))
        decryptor.update_into(piece, memoryview(data)[start:])
    try:
        decryptor.finalize()
    except InvalidTag:
        return None
    return data
