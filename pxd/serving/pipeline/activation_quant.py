"""Decides whether a stage quantises the hidden states that it sends (`--wire-dtype`)."""

from pxd.settings import WireDtype
from pxd.wire import ActivationQuant


def choose_quant(
    setting: WireDtype, bandwidth: float, token_s: float, hidden_bytes: int
) -> ActivationQuant | None:
    """`auto` is fp8 if the link is the bottleneck. `bandwidth` is in GB/s, and a token takes
    `token_s` to compute and `hidden_bytes` to send; 0 means not measured.

    A stage computes the next step while it sends this one. A link that is faster than that delays
    nothing, so inexact outputs would gain nothing.
    """
    if setting == "native":
        return None
    if setting != "auto":
        return setting
    return "fp8" if 0 < 1e9 * bandwidth * token_s < hidden_bytes else None
