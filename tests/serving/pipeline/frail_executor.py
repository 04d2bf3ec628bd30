"""A fake executor that fails on demand."""

from pxd.wire import Buffer, Nack, NackCode, Sampled, Step
from tests.serving.harness import ArithmeticExecutor


def nack(step: Step, code: NackCode, reason: str) -> Nack:
    rows = tuple(row.request_id for row in step.rows)
    return Nack(
        pipeline=step.pipeline,
        session=step.session,
        step=step.step,
        code=code,
        reason=reason,
        request_ids=rows,
    )


class Frail(ArithmeticExecutor):
    """Fails steps as `code_for` says, and loses their requests, as an engine does."""

    failed = 0

    def code_for(self, step: Step) -> NackCode | None:
        raise NotImplementedError

    async def step(self, step: Step, body: Buffer) -> Sampled | Nack | tuple[Step, Buffer]:
        await self.release(step.releases)
        known = {
            *self.engine.requests,
            *(new_request.request_id for new_request in step.new_requests),
        }
        if any(row.request_id not in known for row in step.rows):
            return nack(step, "unknown-request", "never heard of it")
        code = self.code_for(step)
        if code is None:
            return await super().step(step, body)
        self.failed += 1
        await self.release(tuple(row.request_id for row in step.rows))
        return nack(step, code, "why")
