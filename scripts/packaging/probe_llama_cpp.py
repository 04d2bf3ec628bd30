"""Exits with status 0 if llama.cpp computes a tiny model correctly on the device that it sees.

The last line of its output says how far it came.
"""

import ctypes
import json
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import numpy as np

from pxd.cluster.records import LLAMA_CPP
from pxd.doctor.full.models import DEPTHS, KNOWN_LOGPROBS, KNOWN_PROMPT, write_tiny_model
from pxd.executors.client.unusable_gpu import is_gpu_required
from pxd.executors.llama_cpp import alone
from pxd.executors.llama_cpp.library import LIBRARY_DIRECTORY, find_gpus
from pxd.executors.llama_cpp.measure import measure
from pxd.settings import DEMO_MODEL

MAX_ERROR_NATS = 0.25


def main(backend: str) -> None:
    library = LIBRARY_DIRECTORY / f"libggml-{backend}.so"
    if is_gpu_required() and library.exists():
        ctypes.CDLL(library)  # ggml does not say why it cannot load a backend.
    if find_gpus():
        print("found a GPU", flush=True)
    measure()
    depth = DEPTHS[DEMO_MODEL][-1]
    with TemporaryDirectory() as scratch:
        score = alone.load(write_tiny_model(DEMO_MODEL, depth, LLAMA_CPP, Path(scratch)).path)
        first, *tokens = KNOWN_PROMPT
        rows = list(score([first], tokens))
    print("computed", flush=True)
    known = json.loads(KNOWN_LOGPROBS.read_text())[f"{DEMO_MODEL} {depth}"]
    errors = [
        abs(logits[token] - np.logaddexp.reduce(logits) - logprob)
        for logits, token, logprob in zip(rows, tokens, known, strict=True)
    ]
    if not np.isfinite(errors).all() or median(errors) > MAX_ERROR_NATS:
        sys.exit("a tiny model gives wrong answers")


if __name__ == "__main__":
    main(sys.argv[1])
