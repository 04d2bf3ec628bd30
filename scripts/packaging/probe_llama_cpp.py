"""Exits with status 0 if pxd can drive llama.cpp, and a tiny model is correct on its device.

The last line of its output says how far it came.
"""

import ctypes
import json
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import numpy as np
from llama_cpp import mtmd_cpp

from pxd.backends.llama_cpp import alone
from pxd.backends.llama_cpp.context import Batch, ContextOptions, ContextSize, LlamaContext
from pxd.backends.llama_cpp.graph_cut import join_rows
from pxd.backends.llama_cpp.internals import SYMBOLS
from pxd.backends.llama_cpp.library import LIBRARY_DIRECTORY, find_gpus, llama
from pxd.backends.llama_cpp.measure import measure
from pxd.backends.llama_cpp.memory import find_paged_kv
from pxd.backends.llama_cpp.model import Embedding, LlamaModel
from pxd.backends.llama_cpp.splits import find_graph_part
from pxd.backends.llama_cpp.stage_header import keep_own_tensors
from pxd.cluster.records import LLAMA_CPP
from pxd.doctor.full.models import DEPTHS, KNOWN_LOGPROBS, KNOWN_PROMPT, write_tiny_model
from pxd.executors.unusable_gpu import is_gpu_required
from pxd.models.formats.gguf import read_header
from pxd.settings import DEMO_MODEL

MAX_ERROR_NATS = 0.25


def check_symbols() -> None:
    # libllama's symbols resolve through libmtmd.
    if missing := [name for name in SYMBOLS if not hasattr(mtmd_cpp._libmtmd, name)]:
        sys.exit(f"it lacks {len(missing)} of the C++ names that pxd needs, such as {missing[0]}")


def check_context(path: Path) -> None:
    """Exit unless pxd finds the sizes and the KV cache of a context for this model."""
    size = ContextSize(cells=1024, sequences=1)
    with closing(LlamaContext(LlamaModel([path]), size, ContextOptions())) as context:
        if not context.cache_bytes:
            sys.exit("pxd cannot read the size of the KV cache from its log")
        if not context.compute_bytes:
            sys.exit("pxd cannot read the size of the compute buffer from its log")
        if find_paged_kv(context.memory, has_state=False) != context.memory:
            sys.exit("pxd does not recognize the class of its KV cache")


def compute_split_logits(path: Path, depth: int) -> Iterator[np.ndarray]:
    """Yield the logits that predict `KNOWN_PROMPT`, from two stages with a restore."""
    header = read_header(path)
    stages = []
    for layers in (range(depth // 2), range(depth // 2, depth)):
        absent = header.tensors.keys() - keep_own_tensors(header, layers).tensors.keys()
        options = ContextOptions(part=find_graph_part(header, layers, has_image_grids=False))
        stages.append(LlamaContext(LlamaModel(header, absent=absent), ContextSize(256, 1), options))
        stages[-1].set_threads(1)
    tokens = np.array(KNOWN_PROMPT[:-1], np.int32)
    for positions in np.split(np.arange(len(tokens), dtype=np.int32), [len(tokens) // 3]):
        values = join_rows([Embedding(header)(tokens[positions])], tokens[positions])
        for stage in stages:
            batch = Batch(values, positions, 0 * positions, np.ones(len(positions), bool))
            values = stage.decode(batch)
            saved = stage.save(0)
            llama.llama_memory_clear(stage.memory, True)
            stage.load(0, saved)
            if stage.save(0) != saved:  # Lost KV changes this model's logits too little.
                sys.exit("a stage cannot restore its KV cache")
        yield from values


def check_logits(rows: list[np.ndarray], depth: int, problem: str) -> None:
    known = json.loads(KNOWN_LOGPROBS.read_text())[f"{DEMO_MODEL} {depth}"]
    errors = [
        abs(logits[token] - np.logaddexp.reduce(logits) - logprob)
        for logits, token, logprob in zip(rows, KNOWN_PROMPT[1:], known, strict=True)
    ]
    if not np.isfinite(errors).all() or median(errors) > MAX_ERROR_NATS:
        sys.exit(problem)


def main(backend: str) -> None:
    check_symbols()
    library = LIBRARY_DIRECTORY / f"libggml-{backend}.so"
    if is_gpu_required() and library.exists():
        ctypes.CDLL(library)  # ggml does not say why it cannot load a backend.
    if find_gpus():
        print("found a GPU", flush=True)
    measure()
    depth = DEPTHS[DEMO_MODEL][-1]
    with TemporaryDirectory() as scratch:
        path = write_tiny_model(DEMO_MODEL, depth, LLAMA_CPP, Path(scratch)).path
        if not is_gpu_required():  # The installer probes each build on the CPU, too.
            check_context(path)
        score = alone.load(path)
        first, *tokens = KNOWN_PROMPT
        rows = list(score([first], tokens))
        split_rows = list(compute_split_logits(path, depth))
    print("computed", flush=True)
    check_logits(rows, depth, "a tiny model gives wrong answers")
    check_logits(split_rows, depth, "a tiny model gives wrong answers when split and restored")


if __name__ == "__main__":
    main(sys.argv[1])
