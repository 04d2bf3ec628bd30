"""Adds llama.cpp to the environment of the Python that runs this, in the build that suits the GPU.

It takes the wheel from llama-cpp-python's own index, or else builds it from PyPI's source. Wheels
are kept in ~/.cache/pxd-llama.cpp. Progress goes to stderr, and what the user should know at the
end to stdout. The exit status is 1 if no llama.cpp could be had.
"""

import argparse
import ctypes.util
import fcntl
import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import unquote, urljoin, urlsplit
from urllib.request import urlopen

from packaging.tags import parse_tag, sys_tags

from pxd.cluster.records import LLAMA_CPP
from pxd.executors.client.environments import resolve_worker_python
from pxd.executors.client.gpu_visibility import device_environment
from pxd.executors.client.unusable_gpu import detect_gpu_vendor
from pxd.machine import hardware

PINS = Path(__file__).with_name("constraints.txt")
RECIPE = Path(__file__).with_name("llama_cpp.cmake")
INDEX = "https://abetlen.github.io/llama-cpp-python/whl"
PYPI = "https://pypi.org/simple"
CONNECT_S, READ_S, PROBE_S = 5, 60, 180
UV = str(Path(sys.executable).with_name("uv"))
TOOLKITS = ("/usr/local/cuda/bin", "/opt/rocm/bin")
_BUILDS = {
    "cu": ("nvcc", "-DGGML_CUDA=ON"),
    "rocm": ("hipcc", "-DGGML_HIP=ON"),
    "vulkan": ("glslc", "-DGGML_VULKAN=ON"),
    "metal": ("c++", "-DGGML_METAL=ON"),
    "cpu": ("c++", ""),
}
"""The compiler and the option of each backend, by its name in the index without the release."""
_PROBE = "from pxd.executors.llama_cpp.measure import measure; measure()"


class Unavailable(Exception):
    """Says why a backend cannot be had in one way."""


def say(text: str) -> None:
    print(f"==> {text}", file=sys.stderr, flush=True)


def pinned() -> tuple[str, list[str]]:
    """The release, and the digests that its source may have."""
    [(release, hashes)] = re.findall(
        r"^llama-cpp-python==(\S+)((?:.*\\\n)*.*)", PINS.read_text(), re.M
    )
    return release, re.findall(r"sha256:(\w+)", hashes)


def find_backends() -> list[str]:
    """The index's names of the builds that may suit this machine, the best first."""
    if sys.platform == "darwin":
        return ["metal"]
    backends = []
    if (maker := detect_gpu_vendor()) == "NVIDIA":
        # The wheels use the libraries of CUDA that come with PyTorch.
        has_12 = any(Path(sys.prefix).glob("lib/*/site-packages/nvidia/*/lib/libcudart.so.12"))
        backends.append("cu125" if has_12 else "cu130")
    elif maker == "AMD":
        backends.append("rocm72")
    if any(Path("/dev/dri").glob("renderD*")) and ctypes.util.find_library("vulkan"):
        backends.append("vulkan")
    return [*backends, "cpu"]


def cache_of(backend: str, *, portable: bool) -> Path:
    """A build uses all instructions of this machine's processors, unless it is `portable`."""
    flags = []
    with suppress(OSError):
        flags = re.findall(r"^(?:flags|Features).*", Path("/proc/cpuinfo").read_text(), re.M)[:1]
    machine = platform.machine(), platform.libc_ver(), hardware.device_name(), flags
    digest = hashlib.sha256(repr((machine, hardware.find_gpus(), portable)).encode()).hexdigest()
    root = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return root / "pxd-llama.cpp" / f"{pinned()[0]}-{backend}-{digest[:12]}"


def download(index: str, suffix: str, directory: Path) -> Path:
    """Fetch the pinned release's source or this platform's wheel. Raises `Unavailable`."""
    page, start, tags = (
        f"{index}/llama-cpp-python/",
        f"llama_cpp_python-{pinned()[0]}",
        {*sys_tags()},
    )
    try:
        with urlopen(page, timeout=READ_S if index == PYPI else CONNECT_S) as response:
            links = re.findall(r'href="([^"]+)"', response.read().decode(errors="replace"))
        for link in links:
            name = unquote(urlsplit(link).path).rpartition("/")[2]
            wheel = re.fullmatch(rf"{re.escape(start)}-(\w+-\w+-[\w.]+){re.escape(suffix)}", name)
            if name == start + suffix or (wheel and tags & parse_tag(wheel[1])):
                say(f"fetching {name}")
                with (
                    urlopen(urljoin(page, link), timeout=READ_S) as response,
                    (directory / name).open("wb") as file,
                ):
                    shutil.copyfileobj(response, file)
                    if getattr(response, "length", None):
                        raise Unavailable(f"the download of {name} broke off")
                return directory / name
    except (OSError, HTTPException) as error:
        raise Unavailable(f"{urlsplit(index).netloc} cannot be reached") from error
    raise Unavailable(f"{urlsplit(index).netloc} does not have it for this platform")


def download_source(directory: Path) -> Path:
    """Fetch the pinned source archive, and check its hash. Raises `Unavailable`."""
    source = download(PYPI, ".tar.gz", directory)
    if hashlib.sha256(source.read_bytes()).hexdigest() not in pinned()[1]:
        raise Unavailable(f"its source does not have the hash that {PINS.name} names")
    return source


def build(backend: str, directory: Path, log: Path, *, portable: bool) -> Path:
    """Build the wheel in `directory`. Raises `Unavailable`."""
    compiler, option = _BUILDS[backend.rstrip("0123456789")]
    path = os.pathsep.join([*os.get_exec_path(), *TOOLKITS])
    for program in ("c++", compiler):
        if not shutil.which(program, path=path):
            raise Unavailable(f"building it needs the compiler {program}")
    source = download_source(directory)
    say(f"building llama.cpp for {backend}, once; for a CPU that takes 4 minutes on two cores")
    # CMAKE_ARGS is split at spaces, which the checkout's path may have.
    recipe = shutil.copy(RECIPE, directory)
    options = [f"-DCMAKE_PROJECT_INCLUDE={recipe}", option]
    options += ["-DGGML_NATIVE=OFF", "-DGGML_OPENMP=OFF"] * portable
    variables = {"PATH": path, "CMAKE_ARGS": " ".join(filter(None, options))}
    command = [UV, "build", "--wheel", "--python", sys.executable, "--out-dir", str(directory)]
    command += ["--build-constraints", str(PINS), str(source)]
    shown = 0
    with (
        log.open("wb") as file,
        subprocess.Popen(
            command,
            cwd=directory,
            env=os.environ | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        ) as process,
    ):
        for line in process.stdout or ():
            file.write(line)
            step = re.match(rb"\[(\d+)/([1-9]\d*)\]", line)
            if step and (percent := 10 * int(step[1]) // int(step[2]) * 10) > shown:
                say(f"building llama.cpp: {(shown := percent)} %")
    if process.returncode:
        raise Unavailable(f"building it failed, see {log}")
    return next(directory.glob("*.whl"))


def _uv_pip(*arguments: str) -> None:
    if subprocess.run([UV, "pip", *arguments, "--quiet", "--python", sys.executable]).returncode:
        raise Unavailable("uv cannot install it")


def install(wheel: Path, *, needs_gpu: bool) -> None:
    """Install a wheel, and let it multiply matrices. Raises `Unavailable` if that fails."""
    _uv_pip("install", "--constraint", str(PINS), "diskcache")
    _uv_pip("install", "--reinstall", "--no-deps", "--compile-bytecode", str(wheel))
    # A GPU's wheel runs experts on the CPU, perhaps with instructions that this one lacks.
    _probe(gpu=None)
    if needs_gpu:
        _probe(gpu=0)


def _probe(gpu: int | None) -> None:
    python, variables = resolve_worker_python(LLAMA_CPP)
    variables |= device_environment(gpu)
    try:
        command = [python, "-P", "-c", _PROBE]
        done = subprocess.run(command, env=variables, capture_output=True, timeout=PROBE_S)
    except subprocess.TimeoutExpired as error:
        raise Unavailable("it hangs here") from error
    if done.returncode:
        *_, why = (
            f"status {done.returncode}\n{done.stderr.decode(errors='replace')}".strip().splitlines()
        )
        raise Unavailable(f"it does not work here: {why[-300:]}")


def add(backend: str, *, portable: bool, may_build: bool = True) -> None:
    """Install a backend from the cache, the index or its source. Raises `Unavailable`."""
    cache, reasons = cache_of(backend, portable=portable), []
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock, TemporaryDirectory() as scratch:
        fcntl.flock(lock, fcntl.LOCK_EX)
        # An own build is there only if the index's was no use.
        origins = ("built", "fetched") if any(cache.glob("built/*.whl")) else ("fetched", "built")
        # The index's wheels may need libraries that other machines lack, such as OpenMP's.
        for origin in ("built",) if portable else origins:
            try:
                if (wheel := next(cache.glob(f"{origin}/*.whl"), None)) is None:
                    (directory := Path(scratch, origin)).mkdir()
                    if origin == "fetched":
                        download(f"{INDEX}/{backend}", ".whl", directory)
                    elif may_build:
                        build(backend, directory, cache / "build.log", portable=portable)
                    else:
                        continue
                    wheel = _keep(next(directory.glob("*.whl")), cache / origin)
                say(f"installing llama.cpp for {backend}")
                install(wheel, needs_gpu=backend not in ("cpu", "metal"))
            except Unavailable as error:
                say(f"llama.cpp for {backend}: {error}")
                reasons.append(str(error))
            else:
                return
    raise Unavailable(", and ".join(reasons))


def _keep(wheel: Path, directory: Path) -> Path:
    """Move a wheel into the cache, where no part of one may have its name."""
    directory.mkdir(exist_ok=True)
    return Path(shutil.move(wheel, directory / "partial")).rename(directory / wheel.name)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--portable", action="store_true", help="for other machines' CPUs")
    parser.add_argument("--no-build", action="store_true", help="never compile")
    options = parser.parse_args(arguments)
    failures = []
    for backend in find_backends()[-1 if options.portable else 0 :]:
        try:
            add(backend, portable=options.portable, may_build=not options.no_build)
        except (Unavailable, OSError) as error:
            failures.append(f"for {backend}, {error}")
            continue
        if failures:
            where = "the CPU" if backend == "cpu" else backend
            print(f"llama.cpp runs GGUF models on {where}: {'; '.join(failures)}.", end=" ")
            print("`scripts/install llama.cpp` tries again.")
        return 0
    subprocess.run([UV, "pip", "uninstall", "-qq", "--python", sys.executable, "llama-cpp-python"])
    print(f"llama.cpp could not be installed: {'; '.join(failures)}.")
    print("`scripts/install llama.cpp` tries again.")
    return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
