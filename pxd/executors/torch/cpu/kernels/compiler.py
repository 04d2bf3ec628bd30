"""Compiles kernels with Numba, and runs them on PyTorch's threads.

Numba's own threads would be a second pool that fights PyTorch's for the cores. Compiled code checks
no index: the loader has checked the shapes of weights, and the engine the block ids.
"""

import ctypes
import logging
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from llvmlite import binding, ir
from numba import njit, types
from numba.core import cgutils
from numba.extending import intrinsic

from pxd.engine.blocks import BLOCK_TOKENS

log = logging.getLogger("pxd.executors.torch")

Function = Callable[..., Any]

# Kernels allocate nothing. Without Numba's runtime, threads do not count references to arrays.
_OPTIONS: dict[str, Any] = {"_nrt": False, "error_model": "numpy", "no_cfunc_wrapper": True}
_SOURCES = zlib.crc32(b"".join(map(Path.read_bytes, sorted(Path(__file__).parent.glob("*.py")))))

for _name in ("GOMP_parallel", "omp_get_thread_num", "omp_get_num_threads"):
    _found = getattr(ctypes.CDLL(torch._C.__file__), _name)
    binding.add_symbol(_name, ctypes.cast(_found, ctypes.c_void_p).value)
thread = types.ExternalFunction("omp_get_thread_num", types.int32())
threads = types.ExternalFunction("omp_get_num_threads", types.int32())


def inlined(function: Function) -> Any:
    """Make a function that only compiled code calls."""
    return njit(forceinline=True, no_cpython_wrapper=True, **_OPTIONS)(function)


def kernel(signature: str) -> Callable[[Function], Any]:
    """Compile a function that Python calls, and keep it on disk for later processes if possible."""

    def compiled(function: Function) -> Any:
        # Numba's cache goes by this name, and would not notice changes in the other modules.
        constants = (cell.cell_contents for cell in function.__closure__ or ())
        function.__qualname__ += "".join(
            f"_{part}" for part in (*constants, BLOCK_TOKENS, _SOURCES)
        )
        try:
            return njit(signature, cache=True, nogil=True, **_OPTIONS)(function)
        except Exception as error:  # noqa: BLE001 - a damaged cache raises anything
            log.info("compiling %s without a cache: %s", function.__name__, error)
            return njit(signature, nogil=True, **_OPTIONS)(function)

    return compiled


@inlined
def share(count: int, part: int, parts: int) -> range:
    """One of several equal parts of ``range(count)``."""
    return range(count * part // parts, count * (part + 1) // parts)


@intrinsic
def counter(_: Any) -> Any:
    """Make a counter for `take`, which lasts until the calling function returns."""

    def build(_context: Any, builder: Any, _signature: Any, _args: Any) -> Any:
        return cgutils.alloca_once_value(builder, ir.IntType(64)(0))

    return types.CPointer(types.int64)(), build


@intrinsic
def take(_: Any, tasks: Any) -> Any:
    """Take the next number of a `counter`, from 0 on. No two threads get the same."""

    def build(_context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        return builder.atomic_rmw("add", args[0], ir.IntType(64)(1), "monotonic")

    return types.int64(tasks), build


@intrinsic
def on_all_threads(typing: Any, function: Any, arguments: Any) -> Any:
    """Call ``function(*arguments)`` once on each thread, as ``#pragma omp parallel`` does."""
    signature = function.get_call_type(typing, arguments.types, {})
    called = function.dispatcher.overloads[signature.args]

    def build(context: Any, builder: Any, _signature: Any, args: Any) -> None:
        context.add_linking_libs([called.library])
        module, shared = builder.module, cgutils.alloca_once_value(builder, args[1])
        kind = ir.FunctionType(ir.VoidType(), [shared.type])
        body = ir.Function(module, kind, module.get_unique_name("thread"))
        body.linkage = "internal"
        inside = ir.IRBuilder(body.append_basic_block())
        argument = cgutils.unpack_tuple(inside, inside.load(body.args[0]))
        context.call_internal_no_propagate(inside, called.fndesc, signature, argument)
        inside.ret_void()
        usual = ir.IntType(32)(0)  # as many threads as PyTorch has set, and no flags
        kind = ir.FunctionType(ir.VoidType(), [body.type, shared.type, usual.type, usual.type])
        start = cgutils.get_or_insert_function(module, kind, "GOMP_parallel")
        builder.call(start, [body, shared, usual, usual])

    return types.void(function, arguments), build
