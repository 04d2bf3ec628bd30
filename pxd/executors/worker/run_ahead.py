"""Computes a lone request's next token while the reply to its last step travels.

Otherwise a GPU idles until the daemon has sent the next step. This needs the whole model in one
stage, and logits on the host. `async_decode.py` does the same for a device that samples by itself.

Unless the request ends, its next row must begin with the token that was just sampled. So the early
pass is never undone: that token is taken off the row, whenever and beside whatever it comes.

Invariants (`tests/executors/llama_cpp/test_run_ahead.py`):
- The engine commits the early token only with its row. No other request can share its KV before.
- Checkpoints are saved at the end of a request's row, so none has a token too many.
- Sampling waits for the row too, so penalties and grammars see nothing early.
"""

import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import numpy as np
from msgspec.structs import replace

from pxd.executors.protocol import StepSample, get_token_id
from pxd.executors.runner import ForwardOutput
from pxd.executors.sampling.array_ops import Array
from pxd.wire import Buffer, Row, Step, Tensor

log = logging.getLogger("pxd.executors")

PAUSE_STEPS = 64
"""The steps without an early pass after one with draft tokens. Drafts come in runs, and those that
follow an early token need a pass of their own."""

_TOKEN_BYTES = 4

Forward = Callable[[Sequence[Row], Tensor, Buffer], ForwardOutput]


@dataclass
class _EarlyPass:
    row: Row  # of one token
    token: bytes  # as in a step's body
    logits: Array = None  # (1, vocab), once the pass has succeeded
    error: Exception | None = None


class RunAhead:
    """For each step, the engine calls `begin_step`, `forward` and `plan`, and `run` once it has
    replied. It calls `forget` for requests that end."""

    def __init__(self) -> None:
        self._planned: _EarlyPass | None = None
        self._computed: _EarlyPass | None = None
        self._pause_steps = 0

    def begin_step(self, rows: Sequence[Row]) -> None:
        """Call this before any other pass, which would overwrite the runner's logits."""
        self._planned = None
        early = self._computed
        if early is not None and early.error is None and tuple(rows) != (early.row,):
            early.logits = np.array(early.logits)

    def plan(self, step: Step, sample: StepSample, num_slots: int) -> None:
        """Note the last `sample` of a lone request, whose blocks hold `num_slots` tokens."""
        row = step.rows[-1]
        token = get_token_id(sample)
        if row.num_samples > 1 or step.mtp_tokens is not None:
            self._pause_steps = PAUSE_STEPS
        elif self._pause_steps:
            self._pause_steps -= 1
        # A request that has only just read its prompt may want no second token.
        elif row.count == 1 and token is not None and row.position + 1 < num_slots:
            next_row = Row(row.request, row.position + 1, 1, 1)
            self._planned = _EarlyPass(next_row, token.to_bytes(_TOKEN_BYTES, "little"))

    def run(self, forward: Forward) -> None:
        """Compute the planned pass, if any. Should it fail, so does its request's next step."""
        early = self._planned
        if early is None:
            return
        self._planned = None
        self._computed = early
        try:
            early.logits = forward([early.row], Tensor("i32", (1,)), early.token).values
        except Exception as error:
            log.exception("the early pass of request %d failed", early.row.request)
            early.error = error

    def forget(self, requests: Collection[int]) -> None:
        self._planned = None
        if self._computed is not None and self._computed.row.request in requests:
            self._computed = None

    def forward(self, step: Step, body: Buffer, forward: Forward) -> ForwardOutput:
        """Return the output for all of a step. `forward` gets what has not been computed yet."""
        early = self._computed
        requests = [row.request for row in step.rows]
        if early is None or early.row.request not in requests:
            return forward(step.rows, step.tensor, body)
        self._computed = None
        index = requests.index(early.row.request)
        before = step.rows[:index]
        row = step.rows[index]
        after = step.rows[index + 1 :]
        offset = _TOKEN_BYTES * sum(earlier.count for earlier in before)
        tokens = bytes(body)
        if early.error is not None:
            raise early.error
        if not tokens.startswith(early.token, offset):
            raise ValueError(f"request {row.request} does not go on with its last sample")
        if step.rows == (early.row,):
            return ForwardOutput(early.logits)

        is_sampled = row.num_samples == row.count
        rest = _without_first_token(row)
        rows = (*before, *rest, *after)
        if not rows:
            return ForwardOutput(early.logits[:0])
        tokens = tokens[:offset] + tokens[offset + _TOKEN_BYTES :]
        output = forward(rows, Tensor("i32", (len(tokens) // _TOKEN_BYTES,)), tokens)
        logits = output.values
        if is_sampled:
            num_before = sum(earlier.num_samples for earlier in before)
            logits = np.concatenate([logits[:num_before], early.logits, logits[num_before:]])
        normed = {
            at + 1 if at >= index and not rest else at: states
            for at, states in output.normed.items()
        }
        # An MTP head would lack the early token's hidden state. It starts over at the next row.
        return ForwardOutput(logits, normed)


def _without_first_token(row: Row) -> tuple[Row, ...]:
    count = row.count - 1
    if not count:
        return ()
    num_samples = min(row.num_samples, count)
    return (replace(row, position=row.position + 1, count=count, num_samples=num_samples),)
