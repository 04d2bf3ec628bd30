"""Keeps the blocks that are not in llama.cpp's context: checkpoints, and KV that had to leave."""

import logging
import os
import shutil
import tempfile
from collections.abc import Iterable, Mapping

from pxd.executors.block_tables import move_keys
from pxd.process.scratch import own_directory
from pxd.wire import Buffer

log = logging.getLogger("pxd.executors")

DISK_RESERVE = 1 << 30


class BlockStore:
    """Maps blocks to `block_bytes` bytes each. They are in a file without a name, so the system
    can page them out, and they end with the process. If the disk is full, they stay in memory."""

    def __init__(self, block_bytes: int) -> None:
        self._block_bytes = block_bytes
        self._descriptor, path = tempfile.mkstemp(dir=own_directory())
        os.unlink(path)
        self._held: dict[int, int | bytes] = {}  # a slot of the file, or the content
        self._free_slots: list[int] = []
        self._num_slots = 0

    def __del__(self) -> None:
        if hasattr(self, "_descriptor"):
            os.close(self._descriptor)

    def __contains__(self, block: int) -> bool:
        return block in self._held

    def blocks(self) -> list[int]:
        return list(self._held)

    def read(self, block: int) -> bytearray:
        """Raises `OSError`."""
        if isinstance(held := self._held[block], bytes):
            return bytearray(held)
        data = bytearray(self._block_bytes)
        if os.preadv(self._descriptor, [data], held * len(data)) != len(data):
            raise OSError("the file of KV blocks is truncated")
        return data

    def write(self, block: int, data: Buffer) -> None:
        self.drop([block])
        if not self._free_slots:
            if shutil.disk_usage(own_directory()).free < DISK_RESERVE:
                self._held[block] = bytes(data)
                return
            self._free_slots.append(self._num_slots)
            self._num_slots += 1
        try:
            written = os.pwrite(self._descriptor, data, self._free_slots[-1] * self._block_bytes)
        except OSError as error:
            log.debug("a KV block stays in memory: %s", error)
            written = 0
        self._held[block] = self._free_slots.pop() if written == len(data) else bytes(data)

    def drop(self, blocks: Iterable[int]) -> None:
        for block in blocks:
            if isinstance(slot := self._held.pop(block, None), int):
                self._free_slots.append(slot)

    def move(self, moves: Mapping[int, int]) -> None:
        self.drop(set(moves.values()) - moves.keys())
        move_keys(self._held, moves)
