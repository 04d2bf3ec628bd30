"""Gives real workers the fault that INJECTED_FAULT names. Put this directory on PYTHONPATH."""

import os
import sys


def abort_in_trial() -> None:
    from pxd.worker.checks.validate import Validator

    Validator.check_batched_decoding = lambda *_: os.abort()


def break_flash_attention() -> None:
    from pxd.backends.llama_cpp.context import LlamaContext

    decode = LlamaContext.decode

    def faulty(context, batch, **options):
        if context._options.flash_attention and batch.positions.max() > 200:
            os.abort()
        return decode(context, batch, **options)

    LlamaContext.decode = faulty


if "pxd.worker.zygote" in sys.orig_argv:
    os._exit(0)  # Its forks would skip this file. Without it, workers start as new processes.
if "pxd.worker" in sys.orig_argv:
    if os.environ["INJECTED_FAULT"] == "trial" and "mlx" in sys.orig_argv:
        abort_in_trial()
    elif "llama.cpp" in sys.orig_argv:
        break_flash_attention()
