"""Keeps a helper process that reads users' input from harming the rest of the machine."""

import os
import resource
import signal
import sys

NICE = 10


def limit_helper(max_memory_bytes: int) -> None:
    """Lower this process's priority, and on Linux limit its memory. macOS enforces no limit."""
    # Ctrl-C reaches the whole terminal group, but only the daemon decides what to do.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.nice(NICE)
    if sys.platform == "linux":
        resource.setrlimit(resource.RLIMIT_DATA, (max_memory_bytes, max_memory_bytes))
