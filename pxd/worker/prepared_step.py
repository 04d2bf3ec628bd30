"""Predicts a stage's next step, so that it can be checked and laid out while the device computes.

After plain decodes, the same requests usually decode again, one position further. All that does not
depend on their tokens or blocks can be done ahead. That changes no state, so a wrong prediction
costs nothing, and no check is left out.
"""

from typing import NamedTuple

from msgspec.structs import replace

from pxd.wire import Row, Step
from pxd.worker.runner import ForwardBatch


class PreparedStep(NamedTuple):
    """A step whose rows have passed the engine's checks."""

    step: Step  # from `predict_next_step`
    seq_lens: dict[int, int]  # of all open requests after it
    batch: ForwardBatch  # without its inputs

    def matches(self, step: Step) -> bool:
        """Whether `step` differs only in fields that the engine has yet to look at."""
        return self.step == replace(
            step,
            step=0,
            previous_step=None,
            num_acked_steps=0,
            device=0,
            is_ahead=False,
            is_self_test=False,
            cache_limits=None,
            new_blocks=(),
            evicted=(),
        )


def predict_next_step(step: Step) -> Step | None:
    """Return what is likely to follow plain decodes; None after any other step."""
    if step.num_mtp_tokens is not None:
        return None
    if not all(row.num_tokens == row.num_samples == 1 for row in step.rows):
        return None
    rows = tuple(Row(row.request_id, row.position + 1, 1, 1) for row in step.rows)
    return Step(pipeline=step.pipeline, session=step.session, step=0, rows=rows, tensor=step.tensor)
