"""The single file of scripts/release, with stand-ins for Python and what installs pxd into it."""

import os
import platform
import subprocess
from pathlib import Path

import pytest

from tests.tooling.fake_commands import write_commands
from tests.tooling.fake_release import RELEASE, STAND_INS

only_x86 = pytest.mark.skipif(platform.machine() != "x86_64", reason="concerns only x86")


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    (tmp_path / "bin").mkdir()
    write_commands(tmp_path / "bin", STAND_INS)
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
    old, running = cache / "0.0.1-1-1", cache / "0.0.2-1-1"
    for release in (old, running):
        (release / "bin").mkdir(parents=True)
        (release / "bin/pxd").write_text('exec python -P -m pxd "$@"')
    command = ["sh", "-c", "read line", str(running)]
    with subprocess.Popen(command, cwd=running, stdin=subprocess.PIPE):
        first = run(file, "run", "two words", env=environment)
    assert first.stdout == f"{file} runs -P -m pxd run two words\n", first.stderr
    assert "unpacking" in first.stderr
    assert running.exists()
    assert not old.exists()

    second = run(file, "run", "two words", env=environment)
    assert (second.stdout, second.stderr) == (first.stdout, "")
    assert not running.exists()


def test_truncated_release_file_fails_without_unpacking(
    file: Path, environment: dict[str, str], tmp_path: Path
) -> None:
    for length in (-100, 1000):
        file.write_bytes(file.read_bytes()[:length])
        result = run(file, "version", env=environment)
        assert result.returncode == 1
        assert "incomplete or damaged; download" in result.stderr
    assert not (tmp_path / ".local").exists()


def test_release_file_rejects_wrong_architecture(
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
def test_default_release_has_vulkan_and_openmp_and_cuda_one_checks_glibc(
    file: Path, environment: dict[str, str], tmp_path: Path
) -> None:
    assert run(file, "backend", env=environment).stdout == "vulkan\n"
    assert any(tmp_path.glob(".local/state/*/*/lib/*/site-packages/llama_cpp/lib/libgomp.so.1"))
    result = run(f"{file}-cuda", "backend", env=environment)
    assert result.returncode == 1
    assert "needs glibc 2.99" in result.stderr


@only_x86
def test_offline_release_is_cpu_only_or_fails_if_gpu_builds_are_required(
    environment: dict[str, str], tmp_path: Path
) -> None:
    environment["OFFLINE"] = "1"
    assert "uses only the CPU" in run(RELEASE, tmp_path / "dist", env=environment).stderr
    [file] = (tmp_path / "dist").iterdir()
    assert run(file, "backend", env=environment).stdout == "\n"
    environment["PXD_REQUIRE_GPU_BUILDS"] = "1"
    assert run(RELEASE, tmp_path / "dist", env=environment).returncode == 1


@only_x86
def test_release_builds_docker_images_for_vulkan_and_cuda(
    environment: dict[str, str], tmp_path: Path
) -> None:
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
