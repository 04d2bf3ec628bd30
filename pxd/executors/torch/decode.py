"""Turns logits into tokens: greedily on the device, or with `pxd.engine.sampling`."""

from collections.abc import Sequence

import torch

from pxd.engine.sampling import Sampler
from pxd.executors.draw_tokens import Given, draw_tokens, rows_to_copy
from pxd.executors.protocol import SampleResult
from pxd.executors.step_errors import NotFinite


def draw(
    logits: torch.Tensor, num_samples: Sequence[tuple[int, int]], samplers: Sequence[Sampler]
) -> list[SampleResult]:
    """Draw a token for each row of `logits` ``(rows, vocabulary)``; `num_samples`: (request,
    position).

    Only rows that need more than the greatest logit leave the device. Raises `NotFinite`.
    """
    # The greatest of several numbers is NaN if one of them is.
    finite = torch.isfinite(logits.amax(dim=-1))
    # On a CPU, NumPy's argmax uses SIMD.
    greatest = (logits.float().numpy() if logits.is_cpu else logits).argmax(-1)
    if not bool(finite.all()):
        bad = {num_samples[row][0] for row, fine in enumerate(finite.tolist()) if not fine}
        raise NotFinite("the logits", tuple(sorted(bad)))
    positions = [position for _, position in num_samples]
    wanted = rows_to_copy(samplers, positions)
    free = logits[wanted].float().cpu().numpy() if wanted else None
    drawn = draw_tokens(greatest.tolist(), free, samplers, positions)
    given = Given(samplers, positions, logits.shape[-1])
    if not given.rows:
        return drawn
    scores = torch.log_softmax(logits[given.rows].float(), dim=-1)
    own = scores.gather(1, torch.tensor(given.indices, device=scores.device))
    values, best = scores.topk(given.top)
    return given.fill(drawn, own.cpu().numpy(), best.cpu().numpy(), values.cpu().numpy())
