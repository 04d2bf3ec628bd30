"""The single file of scripts/release, with stand-ins for Python and what installs pxd into it."""

import os
import platform
import subprocess
from pathlib import Path

import pytest

from tests.tooling.fake_commands import write_commands

RELEASE = Path(__file__).parents[2] / "scripts/release"

only_x86 = pytest.mark.skipif(platform.machine() != "x86_64", reason="concerns only x86")

STAND_INS = {
    "micromamba": """
while [ "$1" != --prefix ]; do shift; done
mkdir -p "$CONDA_PKGS_DIRS" "$2/bin" "$2/lib/python3.13/site-packages"
touch "$2/lib/libgomp.so.1"
ln -s python3.13 "$2/bin/python"
cat >"$2/bin/python3.13" <<'END'
#!/bin/sh
case $* in
*__version__*) echo 0.1.0.dev1+gabcdef0 ;;
*--release\\ vulkan) [ -z "$OFFLINE" ] && echo 2.35 ;;
*--release\\ cuda) [ -z "$OFFLINE" ] && echo 2.99 ;;
*pxd\\ backend) echo "$PXD_BUNDLED_BACKEND" ;;
*) echo "$PXD_FILE runs $*" ;;
esac
END
printf '#!/bin/sh\\n' >"$2/bin/uv"
chmod +x "$2/bin/uv" "$2/bin/python3.13"
""",
    # Root's cache is that of the whole machine.
    "id": "echo 1000",
    **dict.fromkeys(("podman", "buildah", "docker"), "exit 1"),
}


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    (tmp_path / "bin").mkdir()
    for name, body in STAND_INS.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    return {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "HOME": str(tmp_path)}


def run(*command: str | Path, env: dict[str, str]) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=60)


@pytest.fixture
def file(environment: dict[str, str], tmp_path: Path) -> Path:
    result = run(RELEASE, tmp_path / "dist", env=environment)
    assert result.returncode == 0, result.stderr
    [file] = (tmp_path / "dist").glob(f"pxd-0.1.0.dev1+gabcdef0-*-{platform.machine()}")
    return file


def test_the_first_start_unpacks_and_later_ones_do_not(
    file: Path, environment: dict[str, str], tmp_path: Path
) -> None:
    cache = tmp_path / ".cache/pxd"
    old, running = cache / "0.0.1-1", cache / "0.0.2-1"
    for each in (old, running):
        each.mkdir(parents=True)
    command = ["sh", "-c", "read line", str(running)]
    with subprocess.Popen(command, cwd=running, stdin=subprocess.PIPE):
        first = run(file, "run", "two words", env=environment)
    assert first.stdout == f"{file} runs -P -m pxd run two words\n", first.stderr
    assert "unpacking" in first.stderr
    assert running.exists()
    assert not old.exists()
    assert len(list(cache.iterdir())) == 2

    second = run(file, "run", "two words", env=environment)
    assert (second.stdout, second.stderr) == (first.stdout, "")


def test_half_a_download_leaves_nothing_behind(
    file: Path, environment: dict[str, str], tmp_path: Path
) -> None:
    file.write_bytes(file.read_bytes()[:-100])
    assert run(file, "version", env=environment).returncode != 0
    assert list((tmp_path / ".cache/pxd").iterdir()) == []


def test_a_file_for_other_machines_says_so(
    file: Path, environment: dict[str, str], tmp_path: Path
) -> None:
    uname = tmp_path / "bin/uname"
    uname.write_text("#!/bin/sh\necho Linux riscv64")
    uname.chmod(0o755)
    result = run(file, "version", env=environment)
    assert result.returncode == 1
    assert "this is Linux riscv64" in result.stderr


@only_x86
def test_a_cpu_without_avx2_is_refused(
    file: Path, environment: dict[str, str], tmp_path: Path
) -> None:
    assert run(file, "version", env=environment).returncode == 0
    (tmp_path / "bin/grep").symlink_to("/bin/false")
    result = run(file, "version", env=environment)
    assert (result.returncode, result.stdout) == (1, "")
    assert "needs a CPU with AVX2" in result.stderr


@only_x86
def test_one_file_has_vulkan_and_openmp_and_the_cuda_file_names_its_glibc(
    file: Path, environment: dict[str, str], tmp_path: Path
) -> None:
    assert run(file, "backend", env=environment).stdout == "vulkan\n"
    assert any(tmp_path.glob(".cache/pxd/*/lib/*/site-packages/llama_cpp/lib/libgomp.so.1"))
    result = run(f"{file}-cuda", "backend", env=environment)
    assert result.returncode == 1
    assert "needs glibc 2.99" in result.stderr


@only_x86
def test_without_archives_the_file_is_for_cpus_but_the_workflow_fails(
    environment: dict[str, str], tmp_path: Path
) -> None:
    environment["OFFLINE"] = "1"
    assert "uses only the CPU" in run(RELEASE, tmp_path / "dist", env=environment).stderr
    [file] = (tmp_path / "dist").iterdir()
    assert run(file, "backend", env=environment).stdout == "\n"
    environment["PXD_REQUIRE_GPU_BUILDS"] = "1"
    assert run(RELEASE, tmp_path / "dist", env=environment).returncode == 1


@only_x86
def test_each_file_gets_an_image(environment: dict[str, str], tmp_path: Path) -> None:
    docker = 'echo "$@"; [ "$1" != save ] || touch "$3"'
    write_commands(tmp_path / "bin", {"docker": docker})
    commands = run(RELEASE, tmp_path / "dist", env=environment).stdout
    assert "gabcdef0 --build-arg BACKEND=vulkan" in commands
    assert "gabcdef0-cuda --build-arg BACKEND=cuda" in commands
    assert len(list(tmp_path.glob("dist/*-image-*.tar.gz"))) == 2


def test_the_file_for_macs_starts(environment: dict[str, str], tmp_path: Path) -> None:
    mac = {"uname": "echo Darwin", "sysctl": "echo 1", "sw_vers": "echo 15.1"}
    write_commands(tmp_path / "bin", mac)
    assert run(RELEASE, tmp_path / "dist", env=environment).returncode == 0
    [file] = (tmp_path / "dist").iterdir()
    assert run(file, "version", env=environment).returncode == 0
