"""Fails a parser that hangs, or whose processor time or memory is out of proportion to its input.

Memory is the growth of the process's peak, which only Linux can reset. Elsewhere it is not checked.
"""

import gc
import signal
from pathlib import Path

from tests.fuzz.target import Target

BASE_CPU_S = 0.5
CPU_S_PER_BYTE = 50e-6
"""Three times what the slowest linear case takes: an output of nothing but markers."""
BASE_MEMORY_BYTES = 32 << 20
MEMORY_PER_BYTE = 100
"""Python needs about half of this for the objects of a text such as `[[],[],...]`."""

_CLEAR_REFS = Path("/proc/self/clear_refs")


class OverLimit(BaseException):
    """Not an `Exception`, which a parser could take for a refusal."""


def warm_up(target: Target) -> None:
    """Get lazy imports done, which no input should be charged for."""
    target.parse(target.examples[0])


def parse_within_limits(target: Target, data: bytes, cpu_slack: float = 1.0) -> bool:
    """Return whether `target` accepts `data`. Raises `OverLimit`, and any error but a refusal."""
    cpu_limit_s = cpu_slack * (BASE_CPU_S + CPU_S_PER_BYTE * len(data))

    def interrupt(*_: object) -> None:
        raise OverLimit(f"over {cpu_limit_s:.1f} s of processor time for {len(data)} bytes")

    if _CLEAR_REFS.exists():
        _CLEAR_REFS.write_bytes(b"5")  # resets the peak
    bytes_before = _read_peak_bytes()
    previous_handler = signal.signal(signal.SIGVTALRM, interrupt)
    gc.disable()  # A collection's time depends on all else that the process holds.
    signal.setitimer(signal.ITIMER_VIRTUAL, cpu_limit_s)
    try:
        target.parse(data)
        is_accepted = True
    except target.refusals:
        is_accepted = False
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        gc.enable()
        signal.signal(signal.SIGVTALRM, previous_handler)
    grown_bytes = _read_peak_bytes() - bytes_before
    if grown_bytes > BASE_MEMORY_BYTES + MEMORY_PER_BYTE * len(data):
        raise OverLimit(f"{grown_bytes >> 20} MiB of memory for {len(data)} bytes")
    return is_accepted


def _read_peak_bytes() -> int:
    if not _CLEAR_REFS.exists():
        return 0
    _, _, rest = Path("/proc/self/status").read_bytes().partition(b"VmHWM:")
    return int(rest.split(maxsplit=1)[0]) << 10
