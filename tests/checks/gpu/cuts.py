"""Splits a random model of each of llama.cpp's architectures on a GPU.

A CPU gives equal bits with and without a cut. A GPU does not: it fuses operations, and a cut can
lie between two of them. So this measures the distance, and takes a process for each model.
"""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from pxd.worker.checks.validate import median_relative_error

TOLERANCE = 0.01
"""Of the logits, relative to their spread."""


def measure_split(generator: Path, architecture: str) -> float | None:
    """Return how far three stages are from the whole model; None if there is nothing to split."""
    # These start llama.cpp's backends, which only the process of a model should do.
    from pxd.worker.backend import Backend
    from tests.backends.llama_cpp.architecture_table import generate, sharpen
    from tests.backends.llama_cpp.plain import batch_logits
    from tests.models.model_directory import make_model_directory

    with TemporaryDirectory() as scratch:
        file = Path(scratch, "model.gguf")
        if not generate(generator, architecture, file):
            raise RuntimeError("llama.cpp generates no model of it")
        sharpen(file)
        model = Backend("llama.cpp").describe(make_model_directory(file, Path(scratch, "linked")))
        whole = batch_logits(file, model.layers, ())
        if not (cuts := model.splits):
            return None
        split = batch_logits(file, model.layers, sorted({cuts[0], cuts[len(cuts) // 2]}))
    return median_relative_error(split, whole, whole.mean(axis=1, keepdims=True))


def _measure_apart(generator: Path, architecture: str) -> float | BaseException | None:
    # CUDA does not survive a fork.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        result = pool.submit(measure_split, generator, architecture)
        outcome = result.exception() or result.result()
    print(architecture, repr(outcome), flush=True)
    return outcome


def check_cuts(directory: Path, num_jobs: int, step: int) -> tuple[bool, str]:
    """Check every `step`th architecture that runs on a CPU. Return whether all passed, and a
    summary. Raises `Unavailable` if llama.cpp's source cannot be had."""
    from tests.backends.llama_cpp.architecture_table import build_generator, list_running

    generator = build_generator(directory)
    names = list_running()[::step]
    with ThreadPoolExecutor(num_jobs) as pool:
        outcomes = dict(
            zip(names, pool.map(partial(_measure_apart, generator), names), strict=True)
        )
    errors = {name: error for name, error in outcomes.items() if isinstance(error, float)}
    failed = [
        name
        for name, outcome in outcomes.items()
        if isinstance(outcome, BaseException) or not (outcome or 0.0) <= TOLERANCE
    ]
    summary = (
        f"{len(errors)} of {len(names)} architectures split, "
        f"{sum(not error for error in errors.values())} exactly; "
        f"error {max(errors.values(), default=0):.2g} (limit {TOLERANCE})"
    )
    return not failed, f"{', '.join(failed)} failed; {summary}" if failed else summary
