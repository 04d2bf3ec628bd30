"""Steps as tests run them: on a worker process whose result is waited for, and from a scheduler."""

import numpy as np
import trio

from pxd.engine.batch import PlannedStep
from pxd.executors.protocol import StepOutput, StepResult
from pxd.executors.step_checks import sample_positions
from pxd.executors.worker_process import WorkerExecutor
from pxd.wire import Buffer, Nack, Sampled, SampledToken, Step, Tensor


async def run_step(
    executor: WorkerExecutor, step: Step, body: Buffer
) -> Sampled | Nack | tuple[Step, Buffer]:
    """Raises `ExecutorError` or `ExecutorDied`, as the executor says."""
    results: list[StepResult] = []
    done = trio.Event()

    def take(result: StepResult) -> None:
        results.append(result)
        done.set()

    executor.submit(step, body, take)
    await done.wait()
    [result] = results
    if isinstance(result, Exception):
        raise result
    return result


def wire_step(planned: PlannedStep, session: int) -> tuple[Step, bytes]:
    """A scheduler's step as the first stage of pipeline "p" gets it."""
    tokens = np.array(planned.tokens, "<i4")
    step = Step(
        pipeline="p",
        session=session,
        step=planned.number,
        rows=planned.rows,
        tensor=Tensor("i32", tokens.shape),
        new_requests=planned.new_requests,
        new_blocks=planned.new_blocks,
        releases=planned.releases,
        store=planned.store,
        load=planned.load,
    )
    return step, tokens.tobytes()


def sampled_tokens(planned: PlannedStep, sampled: StepOutput) -> list[SampledToken]:
    """What the last stage drew in a step, as the scheduler takes it."""
    return [
        SampledToken(request, position, token)  # type: ignore[arg-type]
        for (request, position), token in zip(sample_positions(planned.rows), sampled, strict=True)
    ]
