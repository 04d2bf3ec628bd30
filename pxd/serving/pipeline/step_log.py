"""Remembers the times of a node's latest steps, which `pxd bench --trace` turns into a timeline.

The log is a ring buffer that is always on, like a flight recorder. An entry costs about a
microsecond, and a trace then needs no state on the nodes: nothing has to be switched on, or off
again after a client has gone away, and several traces can run at once.
"""

import secrets
from collections import deque
from itertools import islice

from pxd.api_types.trace import (
    MAX_LOGGED_STEPS,
    LogPosition,
    QueueKind,
    QueueWait,
    StepChunk,
    StepReturn,
    StepSpan,
    TracedStage,
)
from pxd.wire import Sampled, Step

_Entry = StepSpan | StepReturn | QueueWait


class StepLog:
    """Holds the last `MAX_LOGGED_STEPS` entries. Times are in seconds on a monotonic clock."""

    def __init__(self) -> None:
        self.boot = secrets.token_hex(8)
        self._entries: deque[_Entry] = deque(maxlen=MAX_LOGGED_STEPS)
        self._count = 0

    def record_step(
        self, stage: TracedStage, step: Step, arrived_at: float, started_at: float, ended_at: float
    ) -> None:
        """Note that a stage has finished a step.

        Rows count by their shape, as that is all that a stage knows. So a prompt's last token is a
        decode if it runs alone, and the tokens of a prompt that is being scored count as drafts.
        """
        if step.pipeline != stage.pipeline:
            return  # A new plan came during the step, and its pipeline may not run for minutes.
        prefill_tokens = decodes = draft_tokens = 0
        for row in step.rows:
            if row.num_samples > 1 or row.num_samples == row.num_tokens:
                decodes += 1
                draft_tokens += row.num_samples - 1
                prefill_tokens += max(row.num_tokens - row.num_samples, 0)
            else:
                prefill_tokens += row.num_tokens
        times = arrived_at, started_at, ended_at
        sizes = prefill_tokens, decodes, draft_tokens
        self._append(StepSpan(stage, step.session, step.step, *times, *sizes))

    def record_return(self, sampled: Sampled, now: float) -> None:
        """Note that a step's tokens have reached the head."""
        self._append(StepReturn(sampled.pipeline, sampled.session, sampled.step, now))

    def record_wait(self, kind: QueueKind, seconds: float) -> None:
        """Note that a request has left a queue."""
        self._append(QueueWait(kind, seconds))

    def _append(self, entry: _Entry) -> None:
        self._entries.append(entry)
        self._count += 1

    def read(self, after: LogPosition | None, now: float) -> StepChunk:
        """Return the entries since an earlier chunk's `end`, or none if there was no such chunk.

        If the daemon has restarted since, all entries are new.
        """
        end = LogPosition(self.boot, self._count)
        if after is None:
            return StepChunk(now, end)
        num_new = max(self._count - after.count, 0) if after.boot == self.boot else self._count
        entries = [*islice(reversed(self._entries), num_new)][::-1]
        return StepChunk(
            now,
            end,
            spans=tuple(entry for entry in entries if isinstance(entry, StepSpan)),
            returns=tuple(entry for entry in entries if isinstance(entry, StepReturn)),
            waits=tuple(entry for entry in entries if isinstance(entry, QueueWait)),
            num_lost=num_new - len(entries),
        )
