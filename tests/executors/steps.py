"""Steps as tests run them: on a worker process whose result is waited for, and from a scheduler."""

import trio

from pxd.executors.client.worker_process import WorkerExecutor
from pxd.executors.protocol import StepOutput, StepResult
from pxd.executors.worker.step_checks import sample_positions
from pxd.scheduler.batch import PlannedStep
from pxd.wire import Buffer, Nack, Sampled, SampledToken, Step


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
    return planned.to_frame("p", session)


def sampled_tokens(planned: PlannedStep, sampled: StepOutput) -> list[SampledToken]:
    """What the last stage drew in a step, as the scheduler takes it."""
    return [
        SampledToken(request, position, token)  # type: ignore[arg-type]
        for (request, position), token in zip(sample_positions(planned.rows), sampled, strict=True)
        if token is not None
    ]
