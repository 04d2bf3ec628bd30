"""Divides a step into passes: groups of rows that run through the stage's layers together.

Prompt positions run on the request's own caches. Rows that decode one token run as batches; a
single one runs on its own caches, and so computes exactly what `mlx_lm.generate_step` would. Rows
with guesses run alone, in one pass.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

import mlx.core as mx
import numpy as np

from pxd.engine.sampling import Pooler
from pxd.executors.mlx.request_caches import Request, batch_of, own_caches
from pxd.executors.mlx.stage import Caches, MlxStage
from pxd.executors.protocol import SampleResult
from pxd.executors.sampler import Sampler
from pxd.executors.step_errors import NotFinite
from pxd.wire import Row

MAX_SCORES = 1 << 32
"""The most that positions times context times hidden size may be in a CPU pass. Attention is not
fused there: for heads of 64 numbers, this keeps its scores to 256 MiB for any prompt."""


@dataclass(frozen=True)
class Part:
    """Positions [begin, end) of the step's tensor, which belong to one request."""

    request: Request
    position: int
    begin: int
    end: int

    @property
    def pool(self) -> Pooler | None:
        """What takes the hidden states, on the last stage."""
        return self.request.sampler.pool if self.request.sampler is not None else None


@dataclass(frozen=True)
class Parts:
    """A step's parts in row order: they fill caches, decode one token, or verify guesses."""

    fills: list[Part] = field(default_factory=list)
    decodes: list[Part] = field(default_factory=list)
    draft_tokens: list[Part] = field(default_factory=list)


@dataclass(frozen=True)
class Pass:
    """The results of a pass, once `arrays` are evaluated.

    `hidden` has one array ``(positions, hidden)`` for each part. The last stage has `draws`
    instead, or None if the pass only fills caches. `mark` is finite if the hidden states are.
    `normed` are the hidden states ``(positions, hidden)`` for the pool of the only part.
    """

    parts: list[Part]
    hidden: list[mx.array]
    logits: mx.array | None
    caches: Caches
    mark: mx.array | None = None
    normed: mx.array | None = None

    @property
    def arrays(self) -> list[object]:
        """The arrays to evaluate."""
        return [
            self.hidden,
            self.mark,
            self.normed,
            self.logits,
            [cache.state for cache in self.caches],
        ]

    def pool(self) -> None:
        [part, *_] = self.parts
        if self.normed is not None and part.pool is not None:
            part.pool.add(np.array(self.normed), part.position)

    def check(self) -> None:
        """Raises `NotFinite` for requests whose hidden states contain NaN or infinity."""
        if self.mark is not None and not is_finite(self.mark):
            numbers = [self.parts[i].request.number for i in not_finite_among(self.hidden)]
            raise NotFinite("the hidden states", tuple(numbers))

    def tokens(self, sampler: Sampler) -> list[tuple[int, list[SampleResult]]]:
        """Return the drawn tokens, with the index in the step's tensor where each group begins."""
        if self.logits is None:
            return []
        rows = [(part, i) for part in self.parts for i in range(part.end - part.begin)]
        states = [part.request.sampler for part, _ in rows if part.request.sampler is not None]
        positions = [part.position + 1 + i for part, i in rows]
        requests = [part.request.number for part, _ in rows]
        drawn, offset, found = sampler.sample(self.logits, states, positions, requests), 0, []
        for part in self.parts:
            count = part.end - part.begin
            found.append((part.begin, drawn[offset : offset + count]))
            offset += count
        return found


class Passes:
    """Runs the passes of a step, one after the other."""

    def __init__(self, stage: MlxStage, *, batching: bool) -> None:
        """`batching`: whether requests can decode in batches."""
        self.stage = stage
        self._batching = batching

    def run(self, inputs: mx.array, parts: Parts) -> list[Pass]:
        """Run all parts. `inputs` are token ids or hidden states, one row for each position.

        Raises `NotFinite` if hidden states are not finite; `Pass.tokens` does so for logits.
        """
        passes = []
        for build, groups in (
            (self._fill, [[piece] for part in parts.fills for piece in self._pieces(part)]),
            (
                self._verify,
                [[piece] for part in parts.draft_tokens for piece in self._pieces(part)],
            ),
            # Decodes come last, because they may continue where a prompt ends.
            (self._decode, self._groups(parts.decodes)),
        ):
            for group in groups:
                passes.append(build(inputs, group))
                mx.eval(passes[-1].arrays)
                passes[-1].check()
                passes[-1].pool()
        return passes

    def _pieces(self, part: Part) -> list[Part]:
        """Split a part if its attention would take too much memory."""
        if mx.default_device().type != mx.DeviceType.cpu:
            return [part]
        seen = part.position + part.end - part.begin
        most = max(1, MAX_SCORES // (seen * max(1, self.stage.hidden_size)))
        return [
            Part(
                part.request, part.position + begin - part.begin, begin, min(begin + most, part.end)
            )
            for begin in range(part.begin, part.end, most)
        ]

    def _groups(self, decodes: list[Part]) -> list[list[Part]]:
        """Group decodes that run together. A request without history has nothing to merge yet."""
        if not self._batching:
            return [[part] for part in decodes]
        alone = [[part] for part in decodes if part.position == 0 or part.pool]
        together = [part for part in decodes if part.position > 0 and not part.pool]
        return [*alone, together] if together else alone

    def _forward(
        self, inputs: mx.array, caches: Caches, part: Part
    ) -> tuple[mx.array, mx.array | None]:
        """Run one part. Also returns what its pool needs."""
        if part.pool is None:
            return self.stage.forward(inputs, caches), None
        output, normed = self.stage.forward_normed(inputs, caches)
        return output, None if normed is None else normed[0].astype(mx.float32)

    def _fill(self, inputs: mx.array, group: list[Part]) -> Pass:
        [part] = group
        caches = own_caches(part.request)
        output, normed = self._forward(inputs[part.begin : part.end][None], caches, part)
        part.request.length += part.end - part.begin
        # The last stage does not need this output, so it is never evaluated.
        if self.stage.last:
            return Pass(group, [], None, caches, normed=normed)
        return Pass(group, [output[0]], None, caches, mark_of(output))

    def _verify(self, inputs: mx.array, group: list[Part]) -> Pass:
        """On a CPU, MLX 0.32.4 gave the same bits as single steps, in bfloat16 and float32. Other
        kernels may sum in another order; then a token may differ if two are almost equally
        likely."""
        [part] = group
        request, caches = part.request, own_caches(part.request)
        output = self.stage.forward(inputs[part.begin : part.end][None], caches)
        count = part.end - part.begin
        request.length += count
        if not self.stage.last:
            return Pass(group, [output[0]], None, caches, mark_of(output))
        return Pass(group, [], output[0], caches)

    def _decode(self, inputs: mx.array, group: list[Part]) -> Pass:
        requests = [part.request for part in group]
        rows, normed = mx.array([part.begin for part in group]), None
        if len(group) == 1:
            caches = own_caches(requests[0])
            output, normed = self._forward(inputs[rows][:, None], caches, group[0])
        else:
            batch = batch_of(requests)
            caches = batch.caches
            places = {id(member): place for place, member in enumerate(batch.members)}
            order = [places[id(request)] for request in requests]
            rows = rows[mx.array(sorted(range(len(order)), key=order.__getitem__))]
            output = self.stage.forward(inputs[rows][:, None], caches)[mx.array(order)]
        for request in requests:
            request.length += 1
        if not self.stage.last:
            rows_out = [output[row] for row in range(len(group))]
            return Pass(group, rows_out, None, caches, mark_of(output))
        return Pass(group, [], output[:, -1, :], caches, normed=normed)


def parts_of(rows: Sequence[Row], requests: dict[int, Request]) -> Parts:
    """Divide the rows of a step into parts, with their indices in its tensor."""
    parts = Parts()
    begin = 0
    for row in rows:
        request, end = requests[row.request], begin + row.count
        # The last position of a long row that draws is a normal decode: the logits of the positions
        # before it are never needed.
        filled = end - row.num_samples
        if filled > begin:
            parts.fills.append(Part(request, row.position, begin, filled))
        if row.num_samples:
            part = Part(request, row.position + row.count - row.num_samples, filled, end)
            (parts.decodes if row.num_samples == 1 else parts.draft_tokens).append(part)
        begin = end
    return parts


def mark_of(hidden: mx.array) -> mx.array:
    """One number that is finite only if all of `hidden` are, to be evaluated along with them."""
    # Zero times NaN or infinity is NaN, and no sum of zeros overflows.
    return (hidden * 0).sum()


def is_finite(mark: mx.array) -> bool:
    return bool(mx.isfinite(mark).item())


def not_finite_among(arrays: Sequence[mx.array]) -> list[int]:
    """Return the indices of the arrays that contain NaN or infinity."""
    return [i for i, array in enumerate(arrays) if not is_finite(mark_of(array))]
