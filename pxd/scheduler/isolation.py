"""Gives steps of their own to the requests that may have made an engine fail.

A failed step does not say which of its requests is to blame. So each of them comes back as a
*suspect*, and shares no step until it has produced `MIN_TOKENS_PER_ATTEMPT` tokens. If it fails
again, that is no other request's doing, and costs no other an attempt. Suspects and other requests
take turns, so the pipeline is never emptied.

A crash still costs everybody a load. After one, the others therefore get a head start, in which
short requests finish and long ones advance before the suspect can crash the engine again.
"""

import math
from collections.abc import Collection, Iterator

from pxd.scheduler.requests import Sequence

MIN_TOKENS_PER_ATTEMPT = 16
"""An attempt that yields so many tokens clears a suspect, and refills its budget of failures. An
engine that fails within fewer has read the whole conversation for next to nothing."""
REJOIN_S = 0.5
"""How long all suspects wait in a new session, while other requests are submitted again."""
HEAD_START_S = 5.0
"""How long the likeliest culprits wait at most while other requests run. Waiting for the end of a
long prefill would only make the next crash destroy more work."""


class Isolation:
    """Chooses which of the running requests may share the next step."""

    def __init__(self) -> None:
        self.max_rows = 0
        """How many requests may share a step, if engines have crashed with more; 0 for any."""
        self._cleared_at: dict[int, int] = {}  # by suspect, the length that clears it
        self._began_at = -math.inf
        self.next_deadline = math.inf
        """When `advance` is next due."""
        self._is_rejoining = False
        self._is_suspects_turn = False

    @property
    def is_active(self) -> bool:
        return bool(self._cleared_at or self.max_rows)

    def begin_head_start(self, now: float) -> None:
        self._began_at = now
        self.advance(now)

    def advance(self, now: float) -> None:
        ends = (self._began_at + REJOIN_S, self._began_at + HEAD_START_S)
        self._is_rejoining = now < ends[0]
        self.next_deadline = next((end for end in ends if now < end), math.inf)

    def add(self, sequence: Sequence) -> None:
        if sequence.request.num_engine_failures:
            length = sequence.num_known_tokens + MIN_TOKENS_PER_ATTEMPT
            self._cleared_at[sequence.request_id] = length

    def remove(self, request_id: int) -> None:
        self._cleared_at.pop(request_id, None)

    def is_suspect(self, request_id: int) -> bool:
        return request_id in self._cleared_at

    def iter_groups(
        self, running: Collection[Sequence], *, is_encoding: bool
    ) -> Iterator[list[Sequence]]:
        """Yield the groups that may share a step, in the order of their turn. Stop at the first
        that has work. `running` begins with those that were served longest ago.

        No suspect runs if the first stage `is_encoding` an image or is about to, as a crash would
        blame both.
        """
        for sequence in running:
            if sequence.num_known_tokens >= self._cleared_at.get(sequence.request_id, math.inf):
                self.remove(sequence.request_id)
        others = [seq for seq in running if seq.request_id not in self._cleared_at]
        size = self.max_rows or max(1, len(others))
        shared = [others[start : start + size] for start in range(0, len(others), size)]
        alone = [] if is_encoding else [[seq] for seq in self._list_due_suspects(running)]
        for group in alone + shared if self._is_suspects_turn else shared + alone:
            self._is_suspects_turn = group[0].request_id not in self._cleared_at
            yield group

    def _list_due_suspects(self, running: Collection[Sequence]) -> list[Sequence]:
        if self._is_rejoining:
            return []
        suspects = [seq for seq in running if seq.request_id in self._cleared_at]
        if not suspects or self.next_deadline == math.inf:
            return suspects
        ranks = set(map(self._rank, running))
        held_rank = max(ranks) if len(ranks) > 1 else None
        return [suspect for suspect in suspects if self._rank(suspect) != held_rank]

    def _rank(self, sequence: Sequence) -> tuple[int, bool]:
        """How suspect a request is. One that has had output has at least got through its prompt."""
        if sequence.request_id not in self._cleared_at:
            return 0, False
        return sequence.request.num_engine_failures, not sequence.request.generated
