"""Splits a random model of each of llama.cpp's architectures, and writes ARCHITECTURES.md."""

import argparse
import os
import re
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from pxd.backends import llama_cpp
from pxd.backends.llama_cpp.model import simulate
from pxd.executors.gpu_visibility import device_environment
from pxd.executors.protocol import ExecutorError
from pxd.models.formats.errors import ModelError
from pxd.models.formats.gguf import read_header
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.worker.backend import Backend
from scripts.packaging.llama_cpp_source import llama_cpp_source
from tests.backends.llama_cpp.answers import load_for_restores
from tests.backends.llama_cpp.plain import batch_logits
from tests.backends.llama_cpp.same_cuts import check_same_cuts
from tests.backends.restores import check_restores
from tests.models.model_directory import make_model_directory
from tests.simulated_card.build import installed_libraries

TABLE = Path(llama_cpp.__file__).with_name("ARCHITECTURES.md")
COLUMNS = "| architecture | layers | cuts | result |\n| --- | --- | --- | --- |\n"
MIN_LAYERS = 9
"""Enough for three stages of a model that can be cut at every fourth layer."""
EXACT = "exact"
FAILED = "FAILED"
RESTORE_TOLERANCES = {"grok": 1e-3}
"""Grok has no flash attention, so its sums round by the place of its cells, even without a hit."""


def list_running() -> list[str]:
    """Return the architectures that run on a CPU, whole or split, according to the table."""
    return re.findall(r"^\| (\S+) \| \d+ \|", TABLE.read_text(), re.M)


def build_generator(directory: Path) -> Path:
    """Compile generate_model.cpp against the installed llama.cpp."""
    source = llama_cpp_source()
    libraries = installed_libraries()
    program = directory / "generate_model"
    includes = [
        f"-I{source / part}" for part in ("", "common", "include", "ggml/include", "vendor")
    ]
    # The rest of llama.cpp's test program would need its `common` library.
    drop_unused = "-Wl,-dead_strip" if sys.platform == "darwin" else "-Wl,--gc-sections"
    command = ["c++", "-std=c++17", "-O1", "-ffunction-sections", "-fdata-sections", drop_unused]
    command += [*includes, str(Path(__file__).with_name("generate_model.cpp")), f"-o{program}"]
    command += [f'-DLIBRARY_DIRECTORY="{libraries}"']
    command += [f"-L{libraries}", f"-Wl,-rpath,{libraries}", "-lllama", "-lggml", "-lggml-base"]
    subprocess.run(command, check=True)
    return program


def generate(generator: Path, architecture: str, file: Path) -> bool:
    """Write a model, and return whether that worked. Some architectures have a fixed depth."""
    no_gpu = os.environ | device_environment(None)
    for min_layers in (MIN_LAYERS, 1):
        command = [str(generator), architecture, str(min_layers), str(file)]
        if subprocess.run(command, env=no_gpu, capture_output=True, check=False).returncode == 0:
            return True
    return False


def sharpen(file: Path) -> None:
    """Make earlier tokens matter: the generator's norms and scales are near 0."""
    for name, tensor in read_header(file).tensors.items():
        if dtype := {0: np.float32, 1: np.float16}.get(tensor.type):
            values = np.memmap(file, dtype, "r+", tensor.offset, tensor.shape)
            is_norm = "norm" in name and not name.endswith("bias")
            if is_norm or name.endswith(("scale", "scale.weight")):
                values += 1
            elif values.size > tensor.shape[0] > 100:
                values *= 10 / tensor.shape[0] ** 0.5


def check_model(file: Path, tolerance: float = 0.0) -> tuple[object, ...]:
    """Compare a model's logits in one, two and three stages, and its answers after restores.
    Return the table's cells."""
    sharpen(file)
    try:
        directory = make_model_directory(file, file.parent / "linked")
        description = Backend("llama.cpp").describe(directory)
    except (ExecutorError, ModelError) as error:
        if "it is a diffusion model" in str(error):
            return "", "", "refused: it is a diffusion model"
        return "", "", f"{FAILED}: llama.cpp runs it, and pxd refuses it: {error}"
    layers = description.layers
    cuts = description.splits
    # Some architectures have a fixed window, of up to 8,192 tokens.
    num_blocks = 3 + simulate(read_header(file)).window // BLOCK_TOKENS
    context = 2 * (num_blocks + 2) * BLOCK_TOKENS
    answers = [
        check_restores(
            load_for_restores(directory, bounds, context), num_blocks, tolerance=tolerance
        )
        for bounds in {(0, layers), tuple(sorted({0, *cuts[:1], *cuts[-1:], layers}))}
    ]
    assert answers[0] == answers[-1], "a split changes the answer"
    expected = batch_logits(file, layers, ())
    if not cuts:
        return layers, "", "whole: " + description.unsupported.partition(": ")[2]
    check_same_cuts(file)
    for chosen in {(cuts[len(cuts) // 2],), tuple(sorted({cuts[0], cuts[-1]}))}:
        if not (batch_logits(file, layers, chosen) == expected).all():
            return layers, "", f"{FAILED}: the logits differ with cuts at {chosen}"
    return layers, "any" if len(cuts) == layers - 1 else " ".join(map(str, cuts)), EXACT


def check_architecture(generator: Path, architecture: str) -> str:
    """Return an architecture's row. Its model runs in another process, which may crash."""
    with TemporaryDirectory() as scratch, ProcessPoolExecutor(1) as pool:
        file = Path(scratch, "model.gguf")
        cells: tuple[object, ...] = ("", "", "llama.cpp generates no model of it")
        if generate(generator, architecture, file):
            result = pool.submit(check_model, file, RESTORE_TOLERANCES.get(architecture, 0.0))
            error = result.exception()
            cells = ("", "", f"{FAILED}: {error!r}") if error else result.result()
    return f"| {architecture} | {' | '.join(map(str, cells))} |\n"


def main() -> None:
    parser = argparse.ArgumentParser("scripts/check architectures llama.cpp", description=__doc__)
    parser.add_argument("architectures", nargs="*", help="update only these rows")
    wanted = parser.parse_args().architectures
    introduction, _, old_rows = TABLE.read_text().partition(COLUMNS)
    rows = {row.split()[1]: row for row in old_rows.splitlines(keepends=True)} if wanted else {}
    with TemporaryDirectory() as scratch:
        print("compiling llama.cpp's generator of models", file=sys.stderr)
        generator = build_generator(Path(scratch))
        known = subprocess.check_output([generator], text=True).split()
        if unknown := set(wanted) - set(known):
            parser.error(f"llama.cpp cannot generate {', '.join(sorted(unknown))}")
        for architecture in wanted or sorted(known):
            rows[architecture] = check_architecture(generator, architecture)
            print(rows[architecture], end="", flush=True)
    TABLE.write_text(introduction + COLUMNS + "".join(sorted(rows.values())))
    print(f"{sum(f'| {EXACT} |' in row for row in rows.values())} of {len(rows)} split exactly")
    if failed := [name for name, row in rows.items() if FAILED in row]:
        sys.exit(f"{', '.join(failed)} failed; splits.py's NEVER_SPLIT keeps a model whole")


if __name__ == "__main__":
    main()
