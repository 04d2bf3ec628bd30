"""Builds llama.cpp's Vulkan backend and tests it on lavapipe: alone, and as the card's engine.

Compiling all shaders would take long, and a run needs few. So this build embeds the compiler's
arguments in place of each shader, and `lazy_shaders.h` compiles a shader when it is first used.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from scripts.packaging.install_llama_cpp import Unavailable, say
from tests.simulated_card.build import CACHE, build_card, compile_backend, ggml_source

MESA = CACHE / "mesa"
SHADER_CACHE = CACHE / "shaders"
BACKEND = CACHE / "libggml-vulkan.so"
PACKAGES = ("mesa-lavapipe", "shaderc", "libvulkan-headers", "libvulkan-loader", "spirv-headers")
CARD_TESTS = (
    *("tests/backends/contract", "tests/backends/llama_cpp/test_kv_cache.py"),
    *("-k", "(llama.cpp and card) or on-card or on_the_card"),
)
SHADERS_HEADER = "ggml-vulkan-shaders.hpp"
CREATE_SHADER = "vk::ShaderModuleCreateInfo shader_module_create_info({}, spv_size"
RECORD_ARGUMENTS = """#!/bin/sh
# Called like glslc: STAGE TARGET SOURCE -o OUTPUT OPTION...
exec >"$5"
printf "'%s' " "$1" "$2" "$3"
for option; do
  case $option in -D*) printf "'%s' " "$option" ;; esac
done
"""


def install_mesa() -> None:
    """Install lavapipe, Vulkan's headers and the shader compiler. Raises `Unavailable`."""
    if not shutil.which("micromamba"):
        raise Unavailable("installing lavapipe needs micromamba")
    command = ["micromamba", "create", "--quiet", "--yes", "--channel", "conda-forge"]
    subprocess.run([*command, "--prefix", MESA, *PACKAGES], check=True)


def generate_shaders(shaders: Path, directory: Path) -> str:
    """Write `SHADERS_HEADER` into `directory`, and return the C++ that defines its arrays."""
    generator = directory / "generator"
    source = shaders / "vulkan-shaders-gen.cpp"
    subprocess.run(["c++", "-std=c++17", "-pthread", source, "-o", generator], check=True)
    recorder = directory / "glslc"
    recorder.write_text(RECORD_ARGUMENTS)
    recorder.chmod(0o755)

    command = [str(generator), "--output-dir", ".", "--target-hpp", SHADERS_HEADER]
    subprocess.run(command, cwd=directory, check=True)
    # The header has no include guard, so only the first part may include it.
    include = f'#include "{SHADERS_HEADER}"'
    parts = [include]
    for shader in sorted(shaders.glob("*.comp")):
        part = directory / f"{shader.name}.cpp"
        options = ["--glslc", str(recorder), "--source", str(shader), "--target-cpp", str(part)]
        subprocess.run([*command, *options], cwd=directory, check=True)
        parts.append(part.read_text().replace(include, ""))
    return "\n".join(parts)


def build_backend(directory: Path) -> None:
    """Build `BACKEND` from a copy of its source in `directory`."""
    source = ggml_source() / "src/ggml-vulkan"
    shaders = directory / "shaders.cpp"
    shaders.write_text(generate_shaders(source / "vulkan-shaders", directory))
    original = (source / "ggml-vulkan.cpp").read_text()
    assert CREATE_SHADER in original, "ggml has changed how it creates shaders"
    patched = directory / "ggml-vulkan.cpp"
    patched.write_text(
        original.replace(CREATE_SHADER, f"compile_shader(spv_data, spv_size); {CREATE_SHADER}")
    )
    options = ["-std=c++17", "-w", "-include", str(Path(__file__).with_name("lazy_shaders.h"))]
    options += [f'-DGLSLC="{MESA}/bin/glslc"', f'-DSHADER_CACHE="{SHADER_CACHE}"']
    options += [f"-I{directory}", f"-I{source}", f"-I{MESA}/include"]
    options += [f"-L{MESA}/lib", f"-Wl,-rpath,{MESA}/lib", "-lvulkan"]
    compile_backend(BACKEND, patched, shaders, *source.glob("ggml-vulkan-*.cpp"), *options)


def vulkan_environment() -> dict[str, str]:
    """Build what is missing, and return the variables that make Vulkan the card's engine."""
    build_card()
    if not (MESA / "bin/glslc").exists():
        install_mesa()
    if not BACKEND.exists():
        say("building llama.cpp's Vulkan backend, once; that takes a few minutes")
        with TemporaryDirectory() as directory:
            build_backend(Path(directory))
    SHADER_CACHE.mkdir(exist_ok=True)
    [driver] = MESA.glob("share/vulkan/icd.d/lvp*")
    return {
        "CARD_ENGINE": str(BACKEND),
        "VK_DRIVER_FILES": str(driver),
        "LD_PRELOAD": str(MESA / "lib/libstdc++.so.6"),  # The system's may be too old for Mesa.
        "LP_NUM_THREADS": "1",
        "MESA_SHADER_CACHE_DIR": str(SHADER_CACHE),
        "XDG_RUNTIME_DIR": str(SHADER_CACHE),  # lavapipe crashes unless it can write there.
    }


def main(arguments: list[str]) -> int:
    """Run both sets of tests, with further arguments of pytest."""
    try:
        environment = os.environ | vulkan_environment()
    except Unavailable as reason:
        sys.exit(f"no simulated card with Vulkan: {reason}")
    command = [sys.executable, "-m", "pytest", "-m", ""]
    # The card's tests compare unequal batches, with a CPU's tolerances. So they get Vulkan's
    # float32 arithmetic, while those on its own device run its usual float16.
    in_float32 = environment | {"GGML_VK_DISABLE_F16": "1"}
    statuses = {
        subprocess.call([*command, "tests/checks/on_vulkan.py", *arguments], env=environment),
        subprocess.call([*command, *CARD_TESTS, *arguments], env=in_float32),
    }
    return max(statuses - {pytest.ExitCode.NO_TESTS_COLLECTED}, key=abs, default=1)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
