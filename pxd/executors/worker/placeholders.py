"""Completes a step that was sent before its tokens were known; see `pxd.scheduler.run_ahead`."""

from array import array
from collections.abc import Mapping

from msgspec.structs import replace

from pxd.executors.worker.request_state import RequestState
from pxd.wire import PLACEHOLDER, Buffer, Row, Step, Tensor


def fill_placeholders(
    step: Step, body: Buffer, requests: Mapping[int, RequestState]
) -> tuple[Step, Buffer]:
    """Put in each request's last sample, and drop the rows of requests that it has ended.

    The step has not been checked yet. A placeholder that stands for nothing stays, and is refused
    as a token beyond the vocabulary.
    """
    if step.tensor.dtype != "i32":
        return step, body
    tokens = array("i")
    tokens.frombytes(body)
    if len(tokens) != sum(row.num_tokens for row in step.rows):
        return step, body
    rows: list[Row] = []
    old_pass_starts = set(step.pass_starts)
    pass_starts = []
    start = 0
    for index, row in enumerate(step.rows):
        if index in old_pass_starts:
            pass_starts.append(len(rows))
        request = requests.get(row.request_id)
        if tokens[start] == PLACEHOLDER and row.num_tokens == 1 and request is not None:
            if request.has_ended:
                # A recurrent state must stay where the answer has ended, to be saved there.
                del tokens[start]
                continue
            if request.last_sample is not None:
                tokens[start] = request.last_sample
        rows.append(row)
        start += row.num_tokens
    if len(rows) < len(step.rows):
        tensor = Tensor("i32", (len(tokens),))
        step = replace(step, rows=tuple(rows), tensor=tensor, pass_starts=tuple(pass_starts))
    if step.token_ids:
        step = replace(step, token_ids=tuple(tokens))
    return step, tokens.tobytes()
