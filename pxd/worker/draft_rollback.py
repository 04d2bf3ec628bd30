"""Rolls back rejected draft tokens in models with recurrent or sliding-window state.

KV can simply be truncated, but every token overwrites such state. There are two ways back:

1. Snapshot the state before the step. If drafts are rejected, restore the snapshot and replay the
   accepted tokens.
2. llama.cpp and MLX can often return to the state after each draft token, and then truncate it like
   KV. That saves the replay, but the backend's next operation may drop those states.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import cast

from pxd.wire import Buffer, Row, Step, Tensor
from pxd.worker.request_state import RequestState
from pxd.worker.runner import ForwardBatch, KVCache, ModelRunner, StatefulKVCache


@dataclass(frozen=True)
class Replay:
    """A request's state before a step with draft tokens, and its inputs in that step.

    To roll back, the stage restores that state and runs the accepted tokens again, as llama.cpp
    does. That needs no round trip, and neither the head nor other stages know of it.
    """

    position: int
    snapshot: object  # None if the cache is at `position` already
    tensor: Tensor
    body: bytes

    @classmethod
    def from_step(cls, step: Step, body: Buffer, request_id: int, snapshot: object) -> "Replay":
        """Keep the inputs of the rows of `request_id`."""
        spans = []
        start = 0
        for row in step.rows:
            if row.request_id == request_id:
                spans.append((start, start + row.num_tokens))
            start += row.num_tokens
        position = next(row.position for row in step.rows if row.request_id == request_id)
        return cls(position, snapshot, *_slice_tokens(step.tensor, body, spans))

    def slice_last(self, count: int) -> "Replay":
        """Return a replay of only the last `count` tokens, without a snapshot."""
        end = self.tensor.shape[0]
        inputs = _slice_tokens(self.tensor, self.body, [(end - count, end)])
        return Replay(self.position + end - count, None, *inputs)

    def build_inputs(self, request_id: int, length: int) -> tuple[Row, Tensor, bytes]:
        """The row and inputs that lead from the snapshot to `length` tokens."""
        count = length - self.position
        row = Row(request_id, self.position, count, 0)
        return row, *_slice_tokens(self.tensor, self.body, [(0, count)])


def _slice_tokens(
    tensor: Tensor, body: Buffer, spans: Sequence[tuple[int, int]]
) -> tuple[Tensor, bytes]:
    """Cut the tokens [start, end) of each span out of wire-encoded inputs ``(tokens, …)``."""
    data = memoryview(body).cast("B")
    token_bytes = len(data) // tensor.shape[0]
    parts = [data[start * token_bytes : end * token_bytes] for start, end in spans]
    count = sum(end - start for start, end in spans)
    return Tensor(tensor.dtype, (count, *tensor.shape[1:])), b"".join(parts)


class DraftRollback:
    """Keeps what is needed to undo each request's latest draft tokens, until its next row."""

    def __init__(self) -> None:
        self.replays: dict[int, Replay] = {}  # by request id
        # For requests whose draft states the backend still has. They may never need their replay.
        self._standby_replays: dict[int, Replay] = {}

    def prepare(
        self,
        runner: ModelRunner,
        step: Step,
        batch: ForwardBatch,
        requests: Mapping[int, RequestState],
    ) -> None:
        """Before the forward pass, save what is needed to undo the step's draft tokens."""
        num_drafts = {}
        for row in step.rows:
            if count := row.num_draft_tokens(requests[row.request_id].num_scored):
                num_drafts[row.request_id] = count
        if not num_drafts:
            return
        keep_states = runner.config.keep_draft_states
        backend_keeps_states = keep_states is not None and keep_states(
            batch, max(num_drafts.values())
        )
        for request_id, count in num_drafts.items():
            if backend_keeps_states:
                replay = Replay.from_step(step, batch.body, request_id, snapshot=None)
                self._standby_replays[request_id] = replay.slice_last(count)
            else:
                snapshot = cast(StatefulKVCache, runner.kv_cache).snapshot(request_id)
                self.replays[request_id] = Replay.from_step(step, batch.body, request_id, snapshot)

    def flush_backend_states(
        self, cache: KVCache, next_rows: Sequence[Row] = (), *, spares_others: bool = False
    ) -> None:
        """Roll back with the backend's draft states now, before its next operation drops them.

        With `spares_others`, that operation drops only those of the requests in `next_rows`.
        """
        next_positions: dict[int, int] = {}
        for row in next_rows:
            next_positions.setdefault(row.request_id, row.position)
        for request_id in list(self._standby_replays):
            if spares_others and request_id not in next_positions:
                continue
            replay = self._standby_replays.pop(request_id)
            if request_id in next_positions:
                # The next row starts right after the accepted tokens.
                cache.truncate(request_id, next_positions[request_id])
            else:
                # It is not known yet how many were accepted. Undo all, and replay those later.
                cache.truncate(request_id, replay.position)
                self.replays[request_id] = replay

    def remove(self, request_id: int) -> None:
        self.replays.pop(request_id, None)
        self._standby_replays.pop(request_id, None)

    def clear(self) -> None:
        self.replays.clear()
        self._standby_replays.clear()
