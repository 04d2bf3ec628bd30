"""Gives each failure of a stage its one verdict. The head and the node only act on that.

`judge` is a pure function of the `Evidence`, which a stage's `Witness` gathers from the steps that
it runs. A death, a hang, an exception and a lack of memory all go through it:

1. The culprits are the requests of the step, or those of them that the engine names. An image that
   was being encoded is one too.
2. Without any culprit, or in the self-test, the machine is at fault.
3. If the engine is lost in a shared step for the second time in a row, and hardly any steps of that
   size have worked in between, the batch is at fault.
4. A prompt that has failed alone, and then gets past that point, was not the cause. Nor were the
   requests of a shared step whose size had worked, if all get past theirs. So the machine is
   unreliable, and the next failure is its fault too. So is a failure in tokens that the same
   prompt had got through before its last one.
5. Several steps are in flight. One that was sent behind a failed one is nobody's fault if it is
   refused, or if it has one of the same culprits.

A row that the engine has skipped, because its request had ended, has no part in a failure. Times
are in seconds.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from pxd.wire import MAX_CULPRITS, Nack, NackCode, Row, SampledToken, Step, Verdict

STABLE_AFTER_S = 600.0
"""Working for this long ends a series of a machine's failures."""
BATCH_FAULT_S = 3600.0
"""How long a verdict against a batch holds. Finding out that the fault is still there costs two
loads, and a cause that has passed costs throughput for this long."""
MIN_GOOD_STEPS = 16
"""After so many steps with at least as many rows, a step's size is not why it has failed. A fault
that needs a large batch seldom spares as many, and one that strikes at random seldom hits one of
the few largest steps."""
MAX_PROMPTS = 4096
"""No engine runs so many requests, but a faulty head might never release any."""
ENGINE_FAILURES: tuple[NackCode, ...] = ("executor-failed", "not-finite", "out-of-memory")
"""The codes with which a step fails in the engine, rather than being refused by it."""


class Evidence(NamedTuple):
    """What a stage knows about a failure."""

    step: Step | None = None
    """The step that has failed, whatever was sent after it; None if none was running."""
    nack: Nack | None = None
    """The engine's reply to it; None if the engine has died or hung."""
    image_id: int | None = None
    """Identifies the image that was being encoded."""
    prompt_ids: Mapping[int, int] = {}
    """The `NewRequest.prompt_id` of each open request."""
    follows_failure: bool = False
    """Whether the head sent the step before it learned that an earlier one had failed."""
    earlier_culprits: Collection[int] = ()
    """The culprits of those earlier steps."""
    is_batch_suspect: bool = False
    """Whether rule 3 holds if the step has several culprits."""
    unreliable_until: float = -math.inf
    """Until when rule 4 holds for any failure."""
    cleared_until: Mapping[int, float] = {}
    """By run id, until when it holds for that run, even if others have failed meanwhile."""
    failed_rows: Mapping[int, Row] = {}
    """By run id, where it has last failed alone, unless it has got past that since."""
    run_ids: Mapping[int, int] = {}
    """What identifies each open request through its retries. The choices of one prompt differ in
    it, since one's success says nothing about another's tokens."""


class Ruling(NamedTuple):
    """A verdict, with what only the stage's own node needs to know."""

    verdict: Verdict
    prompt_id: int | None = None
    """Identifies the prompt or image that has failed alone; None if others may be the cause."""
    is_self_test: bool = False


def judge(evidence: Evidence, now: float) -> Ruling:
    """Decide whose fault a failure is."""
    step = evidence.step
    nack = evidence.nack
    image_id = evidence.image_id
    is_refusal = nack is not None and nack.code not in ENGINE_FAILURES
    rows = step.rows if step else ()
    culprits = _find_culprits(step, nack) if step else set()
    is_consequence = is_refusal or not culprits.isdisjoint(evidence.earlier_culprits)
    if nack is not None and evidence.follows_failure and is_consequence:
        return Ruling(Verdict())

    causes = {n: evidence.prompt_ids.get(n) for n in culprits}
    lacks_memory = nack is not None and nack.code == "out-of-memory"
    if lacks_memory:
        causes |= evidence.prompt_ids  # All open requests take memory.
    cause_ids = [*causes.values(), *([] if image_id is None else [image_id])]
    is_alone = len(cause_ids) == 1
    prompt_id = (cause_ids[0] or None) if is_alone else None

    is_self_test = step is not None and step.is_self_test
    # An image has no run.
    run_id = prompt_id and next((evidence.run_ids.get(n) for n in causes), None)
    doubted_until = max(
        evidence.unreliable_until, evidence.cleared_until.get(run_id or 0, -math.inf)
    )
    earlier = evidence.failed_rows.get(run_id or 0)
    # A retry repeats tokens only in its prefill. Decoding them is a new request's first try.
    ends = [
        row.position + row.num_tokens
        for row in rows
        if row.request_id in culprits and not _is_decode(row)
    ]
    has_worked_before = earlier is not None and bool(ends) and max(ends) <= earlier.position
    is_batch_fault = evidence.is_batch_suspect and len(culprits) > 1 and not is_self_test
    # A refused step has not run, and a smaller one may have enough memory.
    is_machine_fault = not (is_refusal or lacks_memory or is_batch_fault) and (
        not cause_ids or is_self_test or now < doubted_until or has_worked_before
    )
    verdict = Verdict(
        culprits=tuple(sorted(culprits)[:MAX_CULPRITS]),
        includes_image=image_id is not None,
        is_alone=is_alone,
        is_machine_fault=is_machine_fault,
        is_batch_fault=is_batch_fault,
    )
    return Ruling(verdict, prompt_id, is_self_test)


def _find_culprits(step: Step, nack: Nack | None) -> set[int]:
    named = set(nack.request_ids if nack else ())
    if with_rows := {row.request_id for row in step.rows}:
        return with_rows & named or with_rows
    opened = {request.request_id for request in step.new_requests}
    return named or opened | {save.request_id for save in step.saves}


def _is_decode(row: Row) -> bool:
    return row.num_samples == row.num_tokens


def _disproves(row: Row, failed: Row) -> bool:
    """Whether a retry's successful `row` shows that its request was not why `failed` failed."""
    end = row.position + row.num_tokens
    failed_end = failed.position + failed.num_tokens
    if _is_decode(failed):
        # Repeating that token in a prefill proves nothing, so it must decode once more.
        return row.num_samples > 0 and end > failed_end
    # A smaller chunk may pass just because it needs less memory.
    return end >= failed_end and row.num_tokens >= failed.num_tokens


class _GoodSteps:
    """The sizes of the steps that have worked."""

    def __init__(self) -> None:
        self._count_by_rows = Counter[int]()
        self._max_tokens_by_rows = Counter[int]()

    def add(self, rows: Sequence[Row]) -> None:
        self._count_by_rows[len(rows)] += 1
        most = self._max_tokens_by_rows
        most[len(rows)] = max(most[len(rows)], sum(row.num_tokens for row in rows))

    def cover(self, rows: Sequence[Row]) -> bool:
        """Whether they show that a step of these rows is not too large."""
        # A lone prefill, however long, says nothing about one that shares its step.
        sizes = [num_rows for num_rows in self._count_by_rows if num_rows >= len(rows)]
        if sum(self._count_by_rows[size] for size in sizes) < MIN_GOOD_STEPS:
            return False
        num_tokens = sum(row.num_tokens for row in rows)
        return any(self._max_tokens_by_rows[size] >= num_tokens for size in sizes)


class Witness:
    """Sees one stage's steps in order, and keeps the evidence. It outlasts the stage's engines."""

    def __init__(self) -> None:
        self._session: int | None = None
        self._prompt_ids: dict[int, int] = {}
        self._run_ids: dict[int, int] = {}
        self._eos: dict[int, tuple[int, ...]] = {}
        self._last_samples: Sequence[SampledToken] = ()
        self._last_failed_step = -1  # here or on an earlier stage
        self._earlier_culprits: set[int] = set()
        self._failed_rows: dict[int, Row] = {}
        self._unreliable_until = -math.inf
        self._cleared_until: dict[int, float] = {}
        self._good_steps = _GoodSteps()  # since the last failure
        self._shared_rows: dict[int, Row] = {}
        """By run id, the culprits of the last failure that have yet to get past it. It is empty
        unless that was in a shared step whose size had worked."""
        self._shared_loss_until = -math.inf
        """Until when the loss of an engine in a shared step repeats an earlier one."""

    def note_success(self, step: Step, now: float, samples: Sequence[SampledToken] = ()) -> None:
        """`samples` are the step's result, if this is the last stage."""
        if self._shared_rows and step.has_completed:
            # An answer that ends at the failed token has no later row that could clear it.
            for request_id in step.releases:
                self._clear_shared(self._run_ids.get(request_id, 0), now)
        self._note(step)
        self._good_steps.add(step.rows)
        for row in self._list_run_rows(step) if self._failed_rows or self._shared_rows else ():
            run_id = self._run_ids.get(row.request_id, 0)
            if (failed := self._shared_rows.get(run_id)) and _disproves(row, failed):
                self._clear_shared(run_id, now)
            if (failed := self._failed_rows.get(run_id)) and _disproves(row, failed):
                del self._failed_rows[run_id]
                self._unreliable_until = self._cleared_until[run_id] = now + STABLE_AFTER_S
                _forget_oldest(self._cleared_until)
        self._last_samples = samples

    def _clear_shared(self, run_id: int, now: float) -> None:
        if self._shared_rows.pop(run_id, None) and not self._shared_rows:
            self._unreliable_until = now + STABLE_AFTER_S

    def _list_run_rows(self, step: Step) -> tuple[Row, ...]:
        """Leave out the rows that `fill_placeholders` drops, as the step before has ended them."""
        ended = {
            sample.request_id
            for sample in (self._last_samples if step.is_ahead else ())
            if sample.failure or sample.token in self._eos.get(sample.request_id, ())
        }
        return tuple(row for row in step.rows if row.request_id not in ended)

    def rule(
        self,
        step: Step | None,
        nack: Nack | None,
        now: float,
        image_id: int | None = None,
        *,
        is_engine_lost: bool = False,
    ) -> Ruling:
        """Return the ruling on a failure. Call it once for each; see `Evidence` for the rest."""
        if step is not None:
            self._note(step)
            step = replace(step, rows=self._list_run_rows(step))
        follows_failure = step is not None and step.num_acked_steps <= self._last_failed_step
        if not follows_failure:
            self._earlier_culprits.clear()
        has_size_worked = step is not None and self._good_steps.cover(step.rows)
        evidence = Evidence(
            step,
            nack,
            image_id,
            self._prompt_ids,
            follows_failure,
            self._earlier_culprits,
            is_engine_lost and now < self._shared_loss_until and not has_size_worked,
            self._unreliable_until,
            self._cleared_until,
            self._failed_rows,
            self._run_ids,
        )
        ruling = judge(evidence, now)
        if step is None:
            return ruling
        verdict = ruling.verdict
        self._last_failed_step = step.step
        self._earlier_culprits.update(verdict.culprits)
        if verdict != Verdict() and (nack is None or may_break_engine(nack)):
            self._remember(step, ruling, has_size_worked=has_size_worked)
        if is_engine_lost and verdict.is_alone:
            self._shared_loss_until = -math.inf
        elif is_engine_lost and len(verdict.culprits) > 1 and not ruling.is_self_test:
            holds_s = BATCH_FAULT_S if verdict.is_batch_fault else STABLE_AFTER_S
            self._shared_loss_until = now + holds_s
        return ruling

    def _remember(self, step: Step, ruling: Ruling, *, has_size_worked: bool) -> None:
        """Keep the rows of a failure's culprits, to see whether their retries get past them."""
        culprits = ruling.verdict.culprits
        rows = {
            run_id: row
            for row in step.rows
            if row.request_id in culprits and (run_id := self._run_ids.get(row.request_id))
        }
        # The machine answers once for a cleared prompt, or a bad one would be excused for ever.
        self._unreliable_until = -math.inf
        self._good_steps = _GoodSteps()
        self._shared_rows = rows if has_size_worked and len(culprits) > 1 else {}
        for run_id, row in rows.items() if ruling.prompt_id else ():
            self._cleared_until.pop(run_id, None)
            self._failed_rows[run_id] = row
            _forget_oldest(self._failed_rows)

    def _note(self, step: Step) -> None:
        tables = self._prompt_ids, self._run_ids, self._eos
        if step.session != self._session:
            self._session = step.session
            self._last_failed_step = -1
            for table in tables:
                table.clear()
        if step.previous_step is not None and step.previous_step < step.step - 1:
            self._last_failed_step = step.step - 1
        for request_id in step.releases:
            for table in tables:
                table.pop(request_id, None)
        for request in step.new_requests:
            self._prompt_ids[request.request_id] = request.prompt_id
            self._run_ids[request.request_id] = hash((request.prompt_id, request.sampling.seed))
            self._eos[request.request_id] = request.eos
            for table in tables:
                _forget_oldest(table)


def may_break_engine(nack: Nack) -> bool:
    """Whether a step has failed in a way after which the engine may compute nothing right."""
    return nack.code in ("executor-failed", "not-finite")


def _forget_oldest(table: dict[int, Any]) -> None:
    if len(table) > MAX_PROMPTS:
        del table[next(iter(table))]
