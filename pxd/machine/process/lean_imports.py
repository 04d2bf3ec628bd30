"""Imports large libraries faster."""

import gc
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType


@contextmanager
def importing_quickly() -> Iterator[None]:
    """Pause the garbage collector within a block of imports, which saves a tenth of their time.

    All objects that exist afterwards are frozen, so later collections skip them.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def import_quickly(name: str) -> ModuleType:
    if name in sys.modules:
        return import_module(name)
    with importing_quickly():
        return import_module(name)


def import_numpy_without_threads() -> None:
    """Keep OpenBLAS from starting a thread for each core, which spins for a tenth of a second.

    Child processes still get their threads.
    """
    is_chosen = "OPENBLAS_NUM_THREADS" in os.environ
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    try:
        import_quickly("numpy")
    finally:
        if not is_chosen:
            del os.environ["OPENBLAS_NUM_THREADS"]
