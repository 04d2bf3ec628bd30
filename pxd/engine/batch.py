"""Builds the steps that a head sends down its pipeline."""

from array import array
from collections.abc import Iterable
from collections.abc import Sequence as Items
from dataclasses import dataclass, field

from pxd.engine.requests import Sequence
from pxd.wire import (
    MAX_VECTORS,
    BlockCopy,
    Embed,
    History,
    NewBlocks,
    NewRequest,
    Row,
    Step,
    Tensor,
    scored_tokens,
)

MAX_OPENING_COST = 1 << 17
"""Once a step's openings take this many bytes, no more are added. The largest opening on top of
them still fits in the header."""

DOUBLING_CONTEXT = 4096
"""Behind so many others, a position takes about twice as long to compute as the first one."""


def work_at(position: int) -> float:
    """How long a position takes to compute, if the first one of a prompt takes 1."""
    return 1 + position / DOUBLING_CONTEXT


def work_of(rows: Iterable[Row]) -> float:
    """How long rows take to compute, if the first position of a prompt takes 1."""
    return sum(row.count * work_at(row.position) for row in rows)


@dataclass(slots=True)
class PlannedStep:
    """A step being planned or in flight. `pxd.wire.Step` explains its fields."""

    number: int
    rows: list[Row] = field(default_factory=list)
    tokens: list[int] = field(default_factory=list)  # the rows' tokens, one row after the other
    new_requests: list[NewRequest] = field(default_factory=list)
    new_blocks: list[NewBlocks] = field(default_factory=list)
    releases: list[int] = field(default_factory=list)
    store: BlockCopy | None = None
    load: BlockCopy | None = None
    opening_cost: int = 0  # in bytes
    scored: int = 0  # draws of requests whose next tokens are given
    vectors: int = 0

    def accepts(self, sequence: Sequence) -> bool:
        """Whether there is room in headers for the sequence's opening, if it still needs one, and
        for its vector, if it gets one."""
        if isinstance(sequence.request.task, Embed) and self.vectors >= MAX_VECTORS:
            return False
        return sequence.opened or self.opening_cost < MAX_OPENING_COST

    @property
    def is_empty(self) -> bool:
        return not self.rows and self.store is None and self.load is None

    def open(self, sequence: Sequence) -> None:
        """Announce a sequence and its new blocks to the stages."""
        if not sequence.opened:
            sequence.opened = True
            sampling = sequence.request.sampling
            history = sequence.history()
            new_request = NewRequest(
                sequence.number,
                sampling,
                sequence.sent,
                sequence.hits,
                history,
                task=sequence.request.task,
            )
            self.new_requests.append(new_request)
            self.opening_cost += _opening_cost(new_request)
        if sequence.granted < len(sequence.blocks):
            blocks = tuple(sequence.blocks[sequence.granted :])
            self.new_blocks.append(NewBlocks(sequence.number, blocks))
            sequence.granted = len(sequence.blocks)

    def take(
        self, sequence: Sequence, count: int, *, sample: bool, draft_tokens: Items[int] = ()
    ) -> None:
        """Run the next `count` positions of a sequence; with `sample`, draw the token after them.

        `draft_tokens` at the next tokens run too, and the token after each guess is drawn as well.
        """
        self.open(sequence)
        num_samples = 1 + len(draft_tokens) if sample else 0
        self.scored += num_samples if sequence.given else 0
        self.vectors += num_samples if isinstance(sequence.request.task, Embed) else 0
        self.rows.append(
            Row(sequence.number, sequence.sent, count + len(draft_tokens), num_samples)
        )
        self.tokens += sequence.tokens[sequence.sent : sequence.sent + count]
        self.tokens += draft_tokens
        sequence.sent += count + len(draft_tokens)
        sequence.draft_tokens = list(draft_tokens)
        sequence.awaiting = sample

    def frame(self, pipeline: str, session: int) -> tuple[Step, bytes]:
        """The step in the form that stages receive."""
        step = Step(
            pipeline=pipeline,
            session=session,
            step=self.number,
            rows=tuple(self.rows),
            tensor=Tensor("i32", (len(self.tokens),)),
            new_requests=tuple(self.new_requests),
            new_blocks=tuple(self.new_blocks),
            releases=tuple(self.releases),
            store=self.store,
            load=self.load,
        )
        return step, array("i", self.tokens).tobytes()


def _opening_cost(new_request: NewRequest) -> int:
    """An opening's max bytes beyond its fixed part."""
    sampling, history = new_request.sampling, new_request.history or History()
    lists = (
        new_request.hits,
        sampling.suppressed,
        scored_tokens(new_request.task),
        history.prompt,
        history.output,
    )
    return 5 * sum(map(len, lists)) + 15 * len(sampling.logit_bias) + len(sampling.grammar)
