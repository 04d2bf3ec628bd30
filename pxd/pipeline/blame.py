"""Gives each failure of a stage its one verdict. The head and the node only act on that.

`judge` is a pure function of the `Evidence`, which a stage's `Witness` gathers from the steps that
it runs. A death, a hang, an exception and a lack of memory all go through it:

1. The culprits are the requests of the step, or those of them that the engine names. An image that
   was being encoded is one too.
2. Without any culprit, or in the self-test, the machine is at fault.
3. A prompt that has failed alone, and then gets past that point, was not the cause. So the machine
   is unreliable, and the next failure is its fault too. So is a failure in tokens that the same
   prompt had got through before its last one.
4. Several steps are in flight. One that was sent behind a failed one is nobody's fault if it is
   refused, or if it has one of the same culprits.

Rule 3 leaves out shared steps. Their requests may pass because they now run apart, and
`CrashLimits` has the remedy for that. This module has no I/O and no clock. Times are in seconds.
"""

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from pxd.wire import MAX_CULPRITS, Nack, NackCode, Row, Step, Verdict

STABLE_AFTER_S = 600.0
"""Working for this long ends a series of a machine's failures."""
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
    unreliable_until: float = -math.inf
    """Until when rule 3 holds for any failure."""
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
    # A refused step has not run, and a smaller one may have enough memory.
    is_machine_fault = not (is_refusal or lacks_memory) and (
        not cause_ids or is_self_test or now < doubted_until or has_worked_before
    )
    verdict = Verdict(
        culprits=tuple(sorted(culprits)[:MAX_CULPRITS]),
        includes_image=image_id is not None,
        is_alone=is_alone,
        is_machine_fault=is_machine_fault,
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


class Witness:
    """Sees one stage's steps in order, and keeps the evidence. It outlasts the stage's engines."""

    def __init__(self) -> None:
        self._session: int | None = None
        self._prompt_ids: dict[int, int] = {}
        self._run_ids: dict[int, int] = {}
        self._last_failed_step = -1  # here or on an earlier stage
        self._earlier_culprits: set[int] = set()
        self._failed_rows: dict[int, Row] = {}
        self._unreliable_until = -math.inf
        self._cleared_until: dict[int, float] = {}

    def note_success(self, step: Step, now: float) -> None:
        self._note(step)
        if not self._failed_rows:
            return
        for row in step.rows:
            run_id = self._run_ids.get(row.request_id, 0)
            failed = self._failed_rows.get(run_id)
            if failed and _disproves(row, failed):
                del self._failed_rows[run_id]
                self._unreliable_until = self._cleared_until[run_id] = now + STABLE_AFTER_S
                _forget_oldest(self._cleared_until)

    def rule(
        self, step: Step | None, nack: Nack | None, now: float, image_id: int | None = None
    ) -> Ruling:
        """Return the ruling on a failure. Call it once for each; see `Evidence` for the rest."""
        if step is not None:
            self._note(step)
        follows_failure = step is not None and step.num_acked_steps <= self._last_failed_step
        if not follows_failure:
            self._earlier_culprits.clear()
        evidence = Evidence(
            step,
            nack,
            image_id,
            self._prompt_ids,
            follows_failure,
            self._earlier_culprits,
            self._unreliable_until,
            self._cleared_until,
            self._failed_rows,
            self._run_ids,
        )
        ruling = judge(evidence, now)
        if step is None:
            return ruling
        self._last_failed_step = step.step
        self._earlier_culprits.update(ruling.verdict.culprits)
        if ruling.verdict != Verdict() and (nack is None or may_break_engine(nack)):
            # The machine answers once for a cleared prompt, or a bad one would be excused for ever.
            self._unreliable_until = -math.inf
            for row in step.rows:
                run_id = self._run_ids.get(row.request_id)
                if ruling.prompt_id and run_id and row.request_id in ruling.verdict.culprits:
                    self._cleared_until.pop(run_id, None)
                    self._failed_rows[run_id] = row
                    _forget_oldest(self._failed_rows)
        return ruling

    def _note(self, step: Step) -> None:
        if step.session != self._session:
            self._session = step.session
            self._prompt_ids.clear()
            self._run_ids.clear()
            self._last_failed_step = -1
        if step.previous_step is not None and step.previous_step < step.step - 1:
            self._last_failed_step = step.step - 1
        for request_id in step.releases:
            self._prompt_ids.pop(request_id, None)
            self._run_ids.pop(request_id, None)
        for request in step.new_requests:
            self._prompt_ids[request.request_id] = request.prompt_id
            self._run_ids[request.request_id] = hash((request.prompt_id, request.sampling.seed))
            _forget_oldest(self._prompt_ids)
            _forget_oldest(self._run_ids)


def may_break_engine(nack: Nack) -> bool:
    """Whether a step has failed in a way after which the engine may compute nothing right."""
    return nack.code in ("executor-failed", "not-finite")


def _forget_oldest[ValueT](table: dict[int, ValueT]) -> None:
    if len(table) > MAX_PROMPTS:
        del table[next(iter(table))]
