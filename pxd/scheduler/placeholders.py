"""Completes a step that was planned before its tokens were known; see `run_ahead.py`."""

from array import array
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from pxd.wire import PLACEHOLDER, Buffer, Drafts, Row, Sampled, Step, Tensor


def fill_placeholders(
    step: Step, body: Buffer, last_samples: Mapping[int, int | None]
) -> tuple[Step, Buffer]:
    """Put in each request's last sample, and drop its row if that is None, as it has ended.

    The step need not be valid. A placeholder that stands for nothing stays, and is refused as a
    token beyond the vocabulary.
    """
    if step.tensor.dtype != "i32":
        return step, body
    tokens = array("i")
    tokens.frombytes(body)
    rows: list[Row] = []
    old_pass_starts = set(step.pass_starts)
    pass_starts = []
    start = 0
    for index, row in enumerate(step.rows):
        if index in old_pass_starts:
            pass_starts.append(len(rows))
        if row.num_tokens == 1 and start < len(tokens) and tokens[start] == PLACEHOLDER:
            token = last_samples.get(row.request_id, PLACEHOLDER)
            if token is None:
                # A recurrent state must stay where the answer has ended, to be saved there.
                del tokens[start]
                continue
            tokens[start] = token
        rows.append(row)
        start += row.num_tokens
    if len(rows) < len(step.rows):
        tensor = Tensor("i32", (len(tokens),))
        step = replace(step, rows=tuple(rows), tensor=tensor, pass_starts=tuple(pass_starts))
    if step.token_ids:
        step = replace(step, token_ids=tuple(tokens))
    return step, tokens.tobytes()


def resolve_draft(planned: Sequence[int], kept: Sequence[int]) -> list[int]:
    """Return the draft that is verified, if the engine has `kept` one. The engine and the scheduler
    must agree on this. A `planned` draft of prompt lookup stays only if it extends the kept one."""
    own = list(kept[: len(planned)])
    is_extended = PLACEHOLDER not in planned and list(planned[: len(own)]) == own
    return list(planned) if is_extended else own


def fill_drafts(step: Step, body: Buffer, kept: Mapping[int, Drafts]) -> tuple[Step, Buffer]:
    """Apply `resolve_draft` to each row with draft tokens. The step need not be valid."""
    if step.tensor.dtype != "i32":
        return step, body
    planned = array("i")
    planned.frombytes(body)
    tokens: list[int] = []
    rows = []
    start = 0
    for row in step.rows:
        own = planned[start : start + row.num_tokens].tolist()
        start += row.num_tokens
        if row.num_samples == len(own) > 1:
            drafts = kept.get(row.request_id)
            own[1:] = resolve_draft(own[1:], drafts.tokens if drafts else ())
            row = Row(row.request_id, row.position, len(own), len(own))
        rows.append(row)
        tokens += own
    tensor = Tensor("i32", (len(tokens),))
    filled = replace(step, rows=tuple(rows), tensor=tensor, token_ids=tuple(tokens))
    return filled, array("i", tokens).tobytes()


def report_drafts(sampled: Sampled, kept: Mapping[int, Drafts]) -> Sampled:
    """Add the drafts that `fill_drafts` was given to each request's first sample."""
    unreported = dict(kept)
    tokens = [
        replace(sample, drafts=unreported.pop(sample.request_id, None)) for sample in sampled.tokens
    ]
    return replace(sampled, tokens=tuple(tokens))


class HeldStep(NamedTuple):
    """A split model's step ahead, which the head holds until the step before it has returned."""

    step: Step
    body: Buffer
    eos: Mapping[int, frozenset[int]]  # of each request with a row

    def complete(self, before: Sampled | None) -> tuple[Step, Buffer]:
        """Return the frame to send. If the step `before` has failed, it has no rows."""
        last_samples: dict[int, int | None] = dict.fromkeys(self.eos)
        for sample in before.tokens if before else ():
            if sample.failure is None and sample.token not in self.eos.get(sample.request_id, ()):
                last_samples[sample.request_id] = sample.token
        step, body = fill_placeholders(self.step, self.body, last_samples)
        return replace(step, is_ahead=False), body
