"""Compiles the simulated card against the installed llama.cpp, and caches the result."""

import functools
import hashlib
import importlib.util
import shutil
import subprocess
import sys
from pathlib import Path

from filelock import FileLock

from scripts.packaging.install_llama_cpp import Unavailable, cache_of
from scripts.packaging.llama_cpp_source import llama_cpp_source

SOURCE = Path(__file__).with_name("card.cpp")
NO_WEIGHTS = SOURCE.with_name("no_weights.c")
CACHE = cache_of("simulated-card", portable=False)


def installed_libraries() -> Path:
    """Return the directory of libllama and libggml. Raises `Unavailable`."""
    package = importlib.util.find_spec("llama_cpp")
    if package is None or package.origin is None:
        raise Unavailable("llama.cpp is not installed")
    return Path(package.origin).with_name("lib")


def ggml_source() -> Path:
    """Return ggml's pinned source. A backend needs headers that no wheel has."""
    return llama_cpp_source() / "ggml"


def compile_backend(output: Path, *arguments: str | Path) -> None:
    """Compile a shared library that uses the installed ggml. `arguments` go to the compiler."""
    ggml = ggml_source()
    libraries = installed_libraries()
    unfinished = output.with_suffix(".partial")
    command: list[str | Path] = ["c++", "-shared", "-fPIC", "-DNDEBUG", "-o", unfinished]
    command += [f"-I{ggml}/include", f"-I{ggml}/src", f"-L{libraries}", f"-Wl,-rpath,{libraries}"]
    subprocess.run([*command, *arguments, "-lggml", "-lggml-base"], check=True)
    unfinished.rename(output)


@functools.cache
def build_card() -> Path:
    """Return the card's library.

    It is called libllama.so and depends on the real one, so llama-cpp-python can load it instead.
    Beside it is no_weights.so.

    Raises:
        Unavailable: This machine cannot build the card.
    """
    if sys.platform != "linux":
        raise Unavailable("it needs Linux")
    libraries = installed_libraries()
    if any((libraries / f"libggml-{gpu}.so").exists() for gpu in ("cuda", "hip", "vulkan")):
        raise Unavailable("llama.cpp is built for a real GPU")
    if not shutil.which("c++"):
        raise Unavailable("building it needs the compiler c++")
    sources = (SOURCE, SOURCE.with_name("prices.h"), NO_WEIGHTS, Path(__file__))
    inputs = b"".join(map(Path.read_bytes, sources)) + bytes(libraries)
    library = CACHE / hashlib.sha256(inputs).hexdigest()[:16] / "libllama.so"
    library.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(library.with_suffix(".lock")):
        if not library.exists():
            preload = library.with_name("no_weights.so")
            subprocess.run(["cc", "-shared", "-fPIC", "-o", preload, NO_WEIGHTS], check=True)
            compile_backend(library, "-std=c++20", "-O1", SOURCE, "-Wl,--no-as-needed", "-lllama")
    return library
