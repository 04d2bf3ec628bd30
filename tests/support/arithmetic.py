"""The real `Engine` on a runner that only does arithmetic, with a disk in memory and no thread."""

from collections import defaultdict, deque
from concurrent.futures import Future
from queue import SimpleQueue
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
from msgspec.structs import replace

from pxd.executors.protocol import LoadSpec
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS, FIRST_CHECKPOINT_BLOCK
from pxd.scheduler.slot_pool import label_block
from pxd.wire import MAX_OFFLOADED_BLOCKS, Step, Tensor
from pxd.worker.engine import Engine
from pxd.worker.kv_cache.offload import KVOffloader
from pxd.worker.kv_cache.offload_thread import OffloadThread
from pxd.worker.kv_cache.paged import PagedKVCache
from pxd.worker.replies import run_step
from pxd.worker.runner import ForwardOutput, RunnerConfig
from pxd.worker.sampling.numpy_ops import NumpyOps

GREEDY = SamplingParams(temperature=0)


class ArithmeticCache(PagedKVCache):
    """A position's KV is one integer. It has every block, so the caller decides the capacity."""

    def __init__(self):
        super().__init__(FIRST_CHECKPOINT_BLOCK)
        self.spec = self.spec._replace(block_bytes=4 * BLOCK_TOKENS)
        self._blocks = defaultdict(lambda: np.zeros(BLOCK_TOKENS, np.int32))

    def copy_blocks(self, pairs):
        self._blocks.update({target: self._blocks[source].copy() for source, target in pairs})

    def read_blocks(self, blocks):
        return [self._blocks[block].tobytes() for block in blocks]

    def write_blocks(self, blocks, data):
        for block, values in zip(blocks, data, strict=True):
            self._blocks[block] = np.frombuffer(values, np.int32).copy()

    def get(self, request_id, start, end):
        """Return the KV of a request's positions [start, end), as a list."""
        first, offset = divmod(start, BLOCK_TOKENS)
        blocks = self.block_table(request_id)[first : -(-end // BLOCK_TOKENS)]
        values = [value for block in blocks for value in self._blocks[block].tolist()]
        return values[offset : offset + end - start]

    def put(self, request_id, start, values):
        table = self.block_table(request_id)
        while len(values):
            index, offset = divmod(start, BLOCK_TOKENS)
            part, values = values[: BLOCK_TOKENS - offset], values[BLOCK_TOKENS - offset :]
            self._blocks[table[index]][offset : offset + len(part)] = part
            start += len(part)


class ArithmeticRunner:
    """A `ModelRunner` whose hidden states are `width` integers. `compute(row, inputs)` writes a
    row's KV, and returns its hidden states or, on the last stage, the tokens that it samples."""

    ops = NumpyOps()

    def __init__(self, compute, width, **config):
        self.config = RunnerConfig(vocab_size=1 << 20, hidden_bytes=4 * width, **config)
        self.kv_cache = ArithmeticCache()
        self._compute = compute
        self._width = width

    def input_width(self, dtype):
        return self._width

    def forward(self, batch):
        values = np.frombuffer(batch.body, np.int32 if self.config.first else np.float32)
        values = values.astype(np.int64).reshape(len(batch.positions), -1)
        if batch.images and self.config.first:
            values[batch.images.indices] = batch.images.embeddings[0]
        starts = zip(batch.rows, batch.query_start_loc.tolist(), strict=False)
        outputs = [self._compute(row, values[at : at + row.num_tokens]) for row, at in starts]
        if not self.config.last:
            return ForwardOutput(np.concatenate(outputs, dtype=np.float32))
        tokens = [token for sampled in outputs for token in sampled]
        logits = np.zeros((len(tokens), max(tokens, default=0) + 1), np.float32)
        logits[range(len(tokens)), tokens] = 1
        return ForwardOutput(logits)

    def to_wire(self, hidden_states):
        return Tensor("f32", hidden_states.shape), hidden_states.tobytes()

    def skip_to(self, layer):
        """`compute` knows its layers."""


class Disk(dict):
    """Stands in for `SlotFiles`. By slot, it has a block's hash and its bytes."""

    slots, room, num_reads = MAX_OFFLOADED_BLOCKS, None, 0

    def contents(self):
        return {slot: label_block(block_hash) for slot, (block_hash, _) in self.items()}

    def touch(self, slot, block_hash):
        if is_there := slot in self and self[slot][0] == block_hash:
            self[slot] = self.pop(slot)
        return is_there

    def write(self, slot, block_hash, data):
        self.pop(slot, None)
        self[slot] = block_hash, data

    def read(self, slot, block_hash):
        if not self.touch(slot, block_hash):
            raise FileNotFoundError(slot)
        self.num_reads += 1
        return self[slot][1]


def _call_at_once(function, *arguments):
    future = Future()
    try:
        future.set_result(function(*arguments))
    except FileNotFoundError as error:
        future.set_exception(error)
    return future


class _QueuedCopies(OffloadThread):
    """Leaves its copies in `jobs`."""

    def __init__(self, jobs, files, report):
        self._files, self._report, self._has_warned = files, report, False
        self._jobs = SimpleNamespace(put=jobs.append)
        self._readers = self._writers = SimpleNamespace(submit=_call_at_once)
        self._loaded = SimpleQueue()

    def report_contents(self, pipeline, session):
        self._report_contents(pipeline, session)

    def measure_room(self):
        """The disk is never full."""


class ArithmeticEngine(Engine):
    """A loaded engine. With a `disk` it offloads KV, and `report` gets the frames about that."""

    def __init__(self, runner, disk=None, report=None):
        super().__init__(lambda *_: runner)
        self.info = self.load(LoadSpec(path="", start=0, end=1), lambda _: None)
        self.requests = self._requests
        self.copies = deque()
        if disk is not None:
            thread = _QueuedCopies(self.copies, disk, report)
            with patch("pxd.worker.kv_cache.offload.OffloadThread", lambda *_: thread):
                cache = runner.kv_cache
                self._offloader = KVOffloader(cache, self._checkpoints, disk, report, self.requests)

    def finish_copies(self):
        while self.copies:
            self.copies.popleft()()

    def step(self, step, body):
        """The runner has chosen the tokens, whatever the requests' options say."""
        if step.new_requests:
            opened = (replace(new, sampling=GREEDY) for new in step.new_requests)
            step = replace(step, new_requests=tuple(opened))
        return super().step(step, body)


def answer_step(engine, step, body):
    """Return the result of a step, as a stage gets it from its executor."""
    result, hidden = run_step(engine, step, body)
    return (result, bytes(hidden)) if isinstance(result, Step) else result
