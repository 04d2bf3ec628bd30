"""Checks at load that a stage decodes as it prefills.

llama.cpp builds another graph for single tokens than for a prompt. On a GPU, that graph has other
kernels, and CUDA replays it. Neither the health check nor the self-test runs it, so a device that
gets only this graph wrong would serve nonsense while all looks healthy.
"""

import math
from functools import partial

from pxd.executors.protocol import Mismatch
from pxd.worker.checks.cached_results import run_once
from pxd.worker.checks.validate import Span, Validator, build_decode_steps, check_tolerance
from pxd.worker.runner import ModelRunner

TOLERANCE = 0.5
"""The relative error beyond which decoding counts as wrong.

It is wide, because the two graphs quantize activations differently on a GPU, and no GPU has been
measured. With SmolLM2-135M in two stages on a CPU, a healthy stage has at most 0.004, an 8-bit KV
cache adds 0.09, and a graph that keeps its previous input has 0.9 or more.
"""
_DECODED = Span(prompt=0, start=4, end=12)


def find_decode_mismatch(runner: ModelRunner) -> str:
    """Say by how much eight decoded tokens differ from the same tokens in a prompt.

    Returns an empty string if they agree. Only a pass is remembered for later loads: a new driver
    may end a mismatch.

    NaN proves nothing, as a healthy stage may overflow on the random input, and only the whole
    pipeline can give it real tokens. The self-test decodes those, and NaN there fails the load.
    """
    try:
        run_once("decoding", bool, partial(_compare, runner))
    except Mismatch as mismatch:
        return str(mismatch)
    return ""


def _compare(runner: ModelRunner) -> bool:
    validator = Validator(runner, TOLERANCE)
    prefilled = validator.run([[Span(0, 0, _DECODED.end)]])
    decoded = validator.run([[Span(0, 0, _DECODED.start)], *build_decode_steps(_DECODED)])
    error = validator.max_error(decoded, prefilled, [_DECODED])
    if not math.isnan(error):
        check_tolerance("decoding differs from prefill", error, TOLERANCE)
    return True
