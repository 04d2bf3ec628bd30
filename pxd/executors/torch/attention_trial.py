"""Checks that pxd's paged attention and layer code match the model's original outputs."""

import torch

from pxd.executors.protocol import ExecutorError
from pxd.executors.torch.attention import NAME
from pxd.executors.torch.fused import fuse
from pxd.executors.torch.kv import KvPool, Rows
from pxd.executors.torch.stage import Stage

TRIAL_TOKENS, TRIAL_CHUNK = 12, 7
# Shares of an output's norm that rounding explains. A wrong position, or anything that only the
# model's own attention does, changes it by several per cent at least.
TOLERANCE_FLOAT32, TOLERANCE = 0.001, 0.05


def try_attention(stage: Stage) -> None:
    """Fuse the stage's layers, and compare them and attention over blocks, in two chunks, with the
    model's own code. Raises `ExecutorError`.

    Some models change attention outside the function that they call, which would silently give
    wrong numbers here.
    """
    inputs = _dummy_inputs(stage, TRIAL_TOKENS)
    places = torch.arange(TRIAL_TOKENS, device=stage.device)
    stage.model.set_attn_implementation("eager")
    try:
        own = stage.forward(inputs, places, None, places).float()
    finally:
        stage.model.set_attn_implementation(NAME)
    fuse(stage.model)
    pool = KvPool(stage.shapes, 1, stage.dtype, stage.device)
    parts = []
    for begin, end in ((0, TRIAL_CHUNK), (TRIAL_CHUNK, TRIAL_TOKENS)):
        rows = Rows(pool, [(begin, end - begin, [0])])
        parts.append(stage.forward(inputs[begin:end], rows.positions, rows, places[: end - begin]))
    got = torch.cat(parts).float()
    if not bool(torch.isfinite(own).all()):
        return  # Nothing to compare; steps will report the error.
    # Use the median: if experts score almost equally, rounding sends some positions to others.
    errors = torch.linalg.norm(got - own, dim=-1) / torch.linalg.norm(own, dim=-1)
    error = float(errors.median())
    allowed = TOLERANCE_FLOAT32 if stage.dtype == torch.float32 else TOLERANCE
    if not error <= allowed:  # which also holds for NaN
        raise ExecutorError(
            f"{stage.model.config.model_type} uses attention that the torch executor does not "
            f"support: its output differs by {error:.3g} of its size"
        )


def _dummy_inputs(stage: Stage, count: int) -> torch.Tensor:
    """Make inputs that are the same every time."""
    source = torch.Generator().manual_seed(count)
    if stage.first:
        made = torch.randint(0, stage.vocabulary, (count,), generator=source)
    else:
        made = torch.randn(count, stage.hidden_size, generator=source).to(stage.dtype)
    return made.to(stage.device)
