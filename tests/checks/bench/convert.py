"""Makes a GGUF file from a model's original weights, with the pinned llama.cpp's converter."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

from huggingface_hub import snapshot_download
from platformdirs import user_cache_path

from pxd.store.transfer import hub_client
from scripts.packaging.llama_cpp_source import llama_cpp_source
from tests.checks.bench.bench import say
from tests.support.errors import BenchError

MODELS = user_cache_path("pxd") / "bench"
SOURCE_FILES = ["*.json", "*.jinja", "*.model", "*.safetensors"]
QUANTIZE = """
import os, sys, llama_cpp
options = llama_cpp.llama_model_quantize_default_params()
options.ftype = llama_cpp.LLAMA_FTYPE_MOSTLY_Q4_K_M
sys.exit(llama_cpp.llama_model_quantize(*map(os.fsencode, sys.argv[1:]), options))
"""


def find_or_convert(model: str) -> Path:
    """Return the file `model`, or else the Hugging Face repository of that name in Q4_K_M."""
    if Path(model).is_file():
        return Path(model)
    file = MODELS / f"{model}-Q4_K_M.gguf"
    if file.exists():
        return file
    hub_client.install()
    try:
        weights = snapshot_download(model, allow_patterns=SOURCE_FILES)
    except (OSError, ValueError) as error:
        raise BenchError(f"it is no file, and cannot be downloaded: {error}") from error
    if not find_spec("torch"):
        subprocess.run(["scripts/setup", "dev"], check=True)
    say(f"converting {model} to {file}, once")
    file.parent.mkdir(parents=True, exist_ok=True)
    converter = llama_cpp_source() / "convert_hf_to_gguf.py"
    with TemporaryDirectory(dir=file.parent) as directory:
        original = Path(directory, "original.gguf")
        quantized = Path(directory, "quantized.gguf")
        _run_python(converter, weights, "--outtype", "f16", "--outfile", original)
        _run_python("-c", QUANTIZE, original, quantized)
        return quantized.rename(file)


def _run_python(*arguments: str | Path) -> None:
    done = subprocess.run([sys.executable, *arguments], capture_output=True, check=False)
    if done.returncode:
        reason = done.stderr.decode(errors="replace")[-2000:]
        raise BenchError(f"llama.cpp cannot convert it:\n{reason}")
