"""The probe: a short, fixed step whose result health checks compare."""

from collections.abc import Sequence

import numpy as np

from pxd.executors.baseline import PROBE_TOKENS
from pxd.request_options import MAX_LOGPROBS, SamplingParams
from pxd.wire import DType, NewBlocks, NewRequest, Row, Step, Tensor


def build_probe_step(dtype: DType, width: int, block: int) -> tuple[Step, bytes]:
    """Build the probe's step and body, with its KV in `block`."""
    return build_prompt_step(PROBE_TOKENS, dtype, width, (block,), num_samples=1)


def build_prompt_step(
    tokens: Sequence[int], dtype: DType, width: int, blocks: Sequence[int], num_samples: int = 0
) -> tuple[Step, bytes]:
    """Build a step that prefills one prompt into `blocks`, and its body.

    The body has token ids ``(tokens,)`` if `dtype` is i32, else fixed pseudo-random hidden states
    ``(tokens, width)``.
    """
    count = len(tokens)
    if dtype == "i32":
        tensor, body = encode_inputs(np.array(tokens), dtype)
    else:
        values = np.random.default_rng(0).standard_normal((count, width), np.float32)
        tensor, body = encode_inputs(values, dtype)
    step = Step(
        pipeline="health-check",
        session=0,
        step=0,
        rows=(Row(request_id=0, position=0, num_tokens=count, num_samples=num_samples),),
        tensor=tensor,
        new_requests=(NewRequest(0, SamplingParams(temperature=0, logprobs=MAX_LOGPROBS)),),
        new_blocks=(NewBlocks(0, tuple(blocks)),),
    )
    return step, body


def encode_inputs(values: np.ndarray, dtype: DType) -> tuple[Tensor, bytes]:
    """Encode token ids ``(tokens,)``, or float32 hidden states ``(tokens, width)``."""
    if dtype == "bf16":
        # A bfloat16 is the upper half of a float32.
        return Tensor(dtype, values.shape), values.view("<u2")[:, 1::2].tobytes()
    typed = values.astype({"i32": "<i4", "f32": "<f4", "f16": "<f2"}[dtype])
    return Tensor(dtype, values.shape), typed.tobytes()
