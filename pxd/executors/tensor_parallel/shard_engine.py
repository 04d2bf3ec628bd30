"""The engine of one rank, which is one worker of a tensor-parallel group.

Each rank holds a shard of every layer. All run the same steps, and so keep the same state.

Rank 0 checks each step, sends it to the others, and only then runs it. They send nothing back but
their all-reduces and logits. What happens to one rank alone must not go unnoticed by the rest:

- If rank 0 rejects a step, the others get only the part of it that rank 0 has applied.
- If its result is not finite, it tells them to drop the same requests.
- Any other error, on any rank, breaks the group.
- Health checks run without the collective. Each rank resizes its KV cache and offloads its blocks
  as a stage of a pipeline does, and the scheduler keeps to what all of them can do.

If `Engine.admit` comes to apply another field of a step, add it to `_keep_only_applied_fields`.
`tests/executors/tensor_parallel/test_shard_engine.py` checks that ranks stay in step after
rejections.
"""

import dataclasses
from collections.abc import Collection, Sequence

import numpy as np

from pxd.executors.protocol import ExecutorError, StepOutput, StepRejected
from pxd.executors.runner import ForwardBatch, ForwardOutput, ModelRunner
from pxd.executors.sampling.sampler import Sampler
from pxd.executors.tensor_parallel.collective import (
    Collective,
    GroupBroken,
    NativeCollectiveRunner,
    ShardedRunner,
)
from pxd.executors.tensor_parallel.rank_messages import (
    IMAGE_LIMITS,
    Discard,
    RankMessage,
    StepEmbeddings,
    receive_message,
    send_message,
)
from pxd.executors.tensor_parallel.socket_collective import SocketCollective
from pxd.executors.worker.engine import Engine
from pxd.wire import Buffer, CollectiveKind, LinkSpec, Row, Step, Tensor


class RankFailed(GroupBroken):
    """This rank could not run a step that the others run."""

    def __init__(self, error: StepRejected) -> None:
        super().__init__(error.reason)
        self.code = error.code


class ShardEngine(Engine):
    """Runs a `ShardedRunner`. Until it joins a group, `step` runs alone, as validation needs.

    After `GroupBroken` from any method, call `leave`.
    """

    _link: SocketCollective | None = None  # carries messages; None while the rank is alone
    _collective: Collective | None = None  # runs all-reduces: the link, or the backend's own
    _last_step: Step | None = None  # what a `Discard` from rank 0 refers to

    def join(self, link: SocketCollective, spec: LinkSpec, kind: CollectiveKind) -> None:
        """Join a group, with an empty KV cache.

        Raises `ExecutorError`, and passes on the errors of the backend's collective.
        """
        runner = self._require_sharded_runner()
        collective: Collective = link
        if kind != "tls":
            if not isinstance(runner, NativeCollectiveRunner):
                raise ExecutorError(f"this engine has no collective {kind!r}")
            collective = runner.open_collective(kind, spec, link)
        self.leave()
        runner.set_collective(collective)
        self._link = link
        self._collective = collective

    def leave(self) -> None:
        """Forget all requests and prefixes, and keep the weights."""
        runner = self._require_sharded_runner()
        runner.set_collective(None)
        self._link = self._collective = self._last_step = self._cache_limits = None
        self._end_session(runner)

    def lead(self, link: SocketCollective, step: Step, body: Buffer) -> StepOutput:
        """Run a step on all ranks. Only rank 0 calls this.

        Raises:
            StepRejected: The step has failed, but the group can go on.
            GroupBroken: The ranks may no longer have the same state.
        """
        try:
            self.admit(step, body)
        except StepRejected as error:
            if step.moves:  # It is unknown whether its KV blocks were moved.
                raise RankFailed(error) from error
            send_message(link, _keep_only_applied_fields(step))
            raise
        send_message(link, step, body)
        try:
            return self.run(step, body)
        except StepRejected as error:
            # "not-finite" is found only in the result, when all all-reduces are over.
            if error.code != "not-finite":
                raise RankFailed(error) from error
            send_message(link, Discard())
            raise

    def follow(self, message: RankMessage, body: Buffer) -> None:
        """On another rank, do what rank 0 has sent. Raises `GroupBroken`."""
        if isinstance(message, Discard) and self._last_step is not None:
            self._discard_requests(self._require_runner(), self._last_step)
        elif isinstance(message, Step):
            self._last_step = message
            self._register_image_placeholders(message)
            try:
                self.step(message, body)
            except StepRejected as error:
                raise RankFailed(error) from error
        else:
            raise GroupBroken("rank 0 is out of step")

    def probe(self) -> StepOutput:
        """Run a health check on this rank alone, and then reconnect to the group."""
        link = self._link
        self._link = None
        self._require_sharded_runner().set_collective(None)
        try:
            return super().probe()
        finally:
            self._link = link
            self._require_sharded_runner().set_collective(self._collective)

    def _require_sharded_runner(self) -> ShardedRunner:
        if not isinstance(self.runner, ShardedRunner):
            raise ExecutorError("this engine cannot be a rank of a group")
        return self.runner

    def _create_async_decoder(self, _runner: ModelRunner, _sampler: Sampler) -> None:
        """Leave async decoding off: other ranks could not know the token that rank 0 sampled."""

    def _register_image_placeholders(self, step: Step) -> None:
        """Register empty encodings of the step's images. Their values come from rank 0."""
        running = (self._requests.get(row.request) for row in step.rows)
        images = [request.images for request in running if request]
        images += [request.images for request in step.new_requests]
        self.encoded_images = {
            span.digest: np.empty((1, span.count, 0), np.float32)
            for spans in images
            for span in spans
        }

    def _build_batch(
        self,
        runner: ModelRunner,
        rows: Sequence[Row],
        inputs: Tensor,
        body: Buffer,
        pooled: Collection[int] = (),
    ) -> ForwardBatch:
        """Build the batch, and broadcast its image embeddings from rank 0."""
        batch = super()._build_batch(runner, rows, inputs, body, pooled)
        link = self._link
        if link is None or batch.images is None or batch.images.embeddings is None:
            return batch
        local = batch.images.embeddings  # (layers, tokens, hidden); empty except on rank 0
        if link.rank == 0:
            send_message(
                link, StepEmbeddings(Tensor("f32", local.shape)), local.astype("<f4").tobytes()
            )
            return batch
        message, data = receive_message(link, IMAGE_LIMITS)
        if not isinstance(message, StepEmbeddings) or message.tensor.shape[1] != local.shape[1]:
            raise GroupBroken("rank 0 did not send the embeddings of the step's images")
        embeddings = np.frombuffer(data, "<f4").reshape(message.tensor.shape)
        images = dataclasses.replace(batch.images, embeddings=embeddings)
        return dataclasses.replace(batch, images=images)

    def _abort_step(self, runner: ModelRunner, step: Step, error: Exception) -> StepRejected:
        """Convert a step's error as `Engine` does, but let `GroupBroken` propagate."""
        if isinstance(error, GroupBroken):
            raise error
        return super()._abort_step(runner, step, error)

    def _make_step_output(
        self, runner: ModelRunner, step: Step, output: ForwardOutput
    ) -> StepOutput:
        """Return the step's output on rank 0, and nothing on the other ranks."""
        if self._link is not None and self._link.rank != 0:
            return ()
        return super()._make_step_output(runner, step, output)


def _keep_only_applied_fields(step: Step) -> Step:
    """Return the part of a rejected step that `Engine.admit` has applied."""
    # Without `follows`: if rank 0 has refused the session, the others must not fail over it.
    return Step(
        pipeline=step.pipeline,
        session=step.session,
        step=step.step,
        rows=(),
        tensor=Tensor("i32", (0,)),
        releases=step.releases,
        cache_limits=step.cache_limits,
    )
