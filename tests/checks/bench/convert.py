"""Makes a GGUF file from a model's original weights, with the pinned llama.cpp's converter."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

from huggingface_hub import snapshot_download
from platformdirs import user_cache_path

from scripts.packaging.llama_cpp_source import llama_cpp_source
from tests.checks.bench.bench import say
from tests.support.errors import BenchError

MODELS = user_cache_path("pxd") / "bench"
SOURCE_FILES = ["*.json", "*.jinja", "*.model", "*.safetensors"]


def find_or_convert(model: str) -> Path:
    """Return the file `model`, or else the Hugging Face repository of that name in Q8_0.

    On x86, llama.cpp repacks four-bit weights for faster kernels, but not behind RPC. So those
    would favor pxd.
    """
    if Path(model).is_file():
        return Path(model)
    file = MODELS / f"{model}-Q8_0.gguf"
    if file.exists():
        return file
    try:
        weights = snapshot_download(model, allow_patterns=SOURCE_FILES)
    except (OSError, ValueError) as error:
        raise BenchError(f"it is no file, and cannot be downloaded: {error}") from error
    if not find_spec("torch"):
        subprocess.run(["scripts/setup", "dev"], check=True)
    say(f"converting {model} to {file}, once")
    file.parent.mkdir(parents=True, exist_ok=True)
    unfinished = file.with_suffix(".part")
    converter = llama_cpp_source() / "convert_hf_to_gguf.py"
    command = [sys.executable, converter, weights, "--outtype", "q8_0", "--outfile", unfinished]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchError(f"llama.cpp cannot convert it:\n{done.stderr[-2000:]}")
    return unfinished.rename(file)
