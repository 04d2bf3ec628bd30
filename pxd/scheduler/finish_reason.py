"""Decides whether a sampled token ends a request. Stop strings are matched at the ingress."""

from pxd.scheduler.requests import Sequence
from pxd.wire import Finish


def finish_reason(sequence: Sequence, token: int) -> Finish | None:
    """Return "stop" for an EOS token, which is not part of the output, and "length" if `token` is
    the last that the sequence may get. Call it before the token is appended."""
    if token in sequence.request.eos and not sequence.unscored:
        return "stop"
    return "length" if len(sequence.tokens) + 1 >= sequence.max_length else None
