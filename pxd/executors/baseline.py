"""Compares two results of a stage's health check, in a worker and across its restarts."""

import numpy as np
from numpy.typing import NDArray

from pxd.executors.protocol import ProbeResult

PROBE_TOKENS = (5, 17)
"""The health check's prompt: token ids that are low enough for any vocabulary."""
# The same shapes give the same bits on a CPU. GPU kernels may add in another order each time.
HIDDEN_TOLERANCE = 0.02
"""The max error of a hidden state, as a share of its norm."""
LOGPROB_TOLERANCE = 0.2


def matches_baseline(result: ProbeResult | None, baseline: ProbeResult | None) -> bool:
    """Whether `result` equals `baseline` up to rounding. Without a baseline, anything agrees."""
    return baseline is None or (result is not None and _is_close(result, baseline))


def _is_close(result: ProbeResult, expected: ProbeResult) -> bool:
    """Compare the top logprobs of a last stage, or the hidden states of any other."""
    if result.logprobs is not None and expected.logprobs is not None:
        top = dict(result.logprobs.top)
        expected_top = dict(expected.logprobs.top)
        # Tokens that are almost equally likely may swap ranks, also at the end of the list.
        lowest = min(top.values())
        gaps = (abs(top.get(token, lowest) - logprob) for token, logprob in expected_top.items())
        return result.token in expected_top and max(gaps) <= LOGPROB_TOLERANCE
    expected_hidden = _read_hidden(expected)
    errors = np.linalg.norm(_read_hidden(result) - expected_hidden, axis=1)
    norms = np.linalg.norm(expected_hidden, axis=1)
    return bool((errors <= HIDDEN_TOLERANCE * norms).all())


def _read_hidden(result: ProbeResult) -> NDArray[np.float64]:
    return np.frombuffer(result.hidden, "<f4").astype(np.float64).reshape(len(PROBE_TOKENS), -1)
