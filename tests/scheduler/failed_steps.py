"""Fails a scheduler's steps with the verdict that a stage would give."""

from pxd.pipeline.blame import Evidence, judge
from pxd.wire import Nack


def fail_step(scheduler, number, lost_ids=(), *, out_of_memory=False):
    """Return the requests that end."""
    planned = scheduler._in_flight.get(number)
    step = planned and planned.to_frame("p", 1)[0]
    code = "out-of-memory" if out_of_memory else "executor-failed"
    nack = Nack(pipeline="p", session=1, step=number, code=code, reason="", request_ids=lost_ids)
    culprits = judge(Evidence(step, nack), 0.0).verdict.culprits
    return scheduler.step_failed(number, lost_ids, culprits=culprits, out_of_memory=out_of_memory)
