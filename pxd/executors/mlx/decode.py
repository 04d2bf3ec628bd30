"""Turns logits into tokens: greedily on the device, or with `pxd.engine.sampling`."""

from collections.abc import Sequence

import mlx.core as mx
import numpy as np

from pxd.executors.draw_tokens import Given, draw_tokens, rows_to_copy
from pxd.executors.mlx.request_caches import Request
from pxd.executors.protocol import SampleResult
from pxd.executors.step_errors import NotFinite


class Draws:
    """Draws one token per row of `logits` ``(rows, vocabulary)``, once `arrays` are evaluated.

    A single greedy row gets exactly the token of `mlx_lm.generate_step`: the argmax of the log
    probabilities, computed in the model's own precision. Only rows that need more than that leave
    the device.
    """

    def __init__(
        self, logits: mx.array, requests: Sequence[Request], positions: Sequence[int]
    ) -> None:
        self._requests = requests
        self._samplers = [request.sampler for request in requests if request.sampler is not None]
        self._positions = positions
        # Reduce a single row over all axes, as generate_step does: other kernels round differently.
        normaliser = (
            mx.logsumexp(logits, keepdims=True)
            if len(requests) == 1
            else mx.logsumexp(logits, axis=-1, keepdims=True)
        )
        self._greedy = mx.argmax(logits - normaliser, axis=-1)
        self._normaliser = normaliser.astype(mx.float32)
        wanted = rows_to_copy(self._samplers, positions)
        self._free = logits[mx.array(wanted)].astype(mx.float32) if wanted else None
        self._given = Given(self._samplers, positions, logits.shape[-1])
        self._scores = self._score(logits) if self._given.rows else []
        self.arrays = [self._greedy, self._normaliser, self._free, self._scores]

    def _score(self, logits: mx.array) -> list[mx.array]:
        """What `Given.fill` takes."""
        scores = logits[mx.array(self._given.rows)].astype(mx.float32)
        scores = scores - mx.logsumexp(scores, axis=-1, keepdims=True)
        top = self._given.top
        best = mx.argpartition(-scores, top - 1, axis=-1)[:, :top]
        own = mx.take_along_axis(scores, mx.array(self._given.indices), axis=-1)
        return [own, best, mx.take_along_axis(scores, best, axis=-1)]

    def tokens(self) -> list[SampleResult]:
        """Raises `NotFinite`."""
        finite = np.isfinite(np.array(self._normaliser)).reshape(len(self._requests))
        if not finite.all():
            rows = np.flatnonzero(~finite).tolist()
            raise NotFinite("the logits", tuple(self._requests[row].number for row in rows))
        logits = None if self._free is None else np.array(self._free)
        greatest = np.array(self._greedy).tolist()
        drawn = draw_tokens(greatest, logits, self._samplers, self._positions)
        return self._given.fill(drawn, *map(np.array, self._scores)) if self._scores else drawn
