"""The zygote of executors and tokenizers: `python -m pxd.worker.zygote`.

It imports what they share, but no tensor library. Those read a worker's environment and start the
GPU when they are imported, and no driver works after a fork. PyTorch is hidden from transformers
here, so the executors that need it start as new processes.
"""

import gc
import signal
import socket
import sys
from importlib import import_module

from pxd.machine.process import memory, zygote
from pxd.patches import cache_transformers_index, hide_torch

PRELOADED = (
    "pxd.worker.__main__",
    "pxd.chat.tokenization.chat_worker",
    "pxd.chat.tokenization.gguf_tokenizer",
)


def preload() -> None:
    gc.disable()
    hide_torch()
    cache_transformers_index()
    for module in PRELOADED:
        import_module(module)
    # A collection in a worker would copy every page that holds an object.
    gc.freeze()
    gc.enable()


def main() -> None:
    # Ctrl-C reaches the whole terminal group, but only the daemon decides what to do.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    zygote.show_command(sys.orig_argv[:-1])
    preload()
    memory.release()
    connection = socket.socket(fileno=0)
    zygote.announce(connection)
    zygote.run_command(zygote.serve(connection))


if __name__ == "__main__":
    main()
