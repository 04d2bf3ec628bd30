"""What scripts/install decides for a machine, with stand-ins for its commands and for the setup."""

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

from pxd.machine import nvidia
from tests.tooling.fake_commands import write_commands

INSTALL = Path(__file__).parents[2] / "scripts/install"

LINUX = {"uname": "case $1 in -m) echo x86_64 ;; *) echo Linux ;; esac", "getconf": "exit 1"}


@pytest.mark.parametrize(
    ("commands", "reason"),
    [
        (
            {"uname": "case $1 in -s) echo Darwin ;; *) echo x86_64 ;; esac", "sysctl": "exit 1"},
            "this one has an Intel processor",
        ),
        (
            {"uname": "echo Darwin", "sysctl": "echo 1", "sw_vers": "echo 13.7.1"},
            "macOS 14 or later, and this is 13.7.1",
        ),
        ({"uname": "case $1 in -s) echo Linux ;; *) echo armv7l ;; esac"}, "this is armv7l"),
        ({**LINUX, "getconf": "echo 32"}, "this one is 32-bit"),
        (
            {**LINUX, "getconf": "case $1 in LONG_BIT) echo 64 ;; *) exit 1 ;; esac"},
            "a different C library",
        ),
        (
            {**LINUX, "getconf": "case $1 in LONG_BIT) echo 64 ;; *) echo glibc 2.31 ;; esac"},
            "this is glibc 2.31",
        ),
        ({"uname": "echo MINGW64_NT-10.0"}, "install WSL"),
    ],
)
def test_install_rejects_unsupported_os_cpu_or_libc_with_reason(
    commands: dict[str, str], reason: str, tmp_path: Path
) -> None:
    write_commands(tmp_path, commands)
    path = f"{tmp_path}:{os.environ['PATH']}"
    with INSTALL.open() as script:
        result = subprocess.run(
            ["sh"],
            stdin=script,
            capture_output=True,
            text=True,
            timeout=300,
            env={"PATH": path, "HOME": str(tmp_path)},
        )
    assert result.returncode == 1
    assert result.stderr.startswith("pxd cannot run here: ")
    assert reason in result.stderr


SETUP = """
echo ${PXD_TORCH:-} "$@" ${PXD_RESOLVE:-} >>"$HOME/setups"
[ -z "${PXD_RESOLVE:-}" ] || exit 0
mkdir -p "$PXD_VENV/bin"
[ "$*" != sglang ] || [ ! -e "$HOME/no-network" ] || exit 1
rm -f "$PXD_VENV"/bin/*
printf '#!/bin/sh\\n[ "$1" != ticket ]' | tee "$PXD_VENV/bin/pxd" >"$PXD_VENV/bin/python"
cp "$HOME/bin/fake-uv" "$PXD_VENV/bin/uv"
chmod +x "$PXD_VENV"/bin/*
"""
UV = """
while [ "$1" != --target ]; do shift; done
mkdir -p "$2/nvidia/cu13/bin" && cp "$HOME/bin/fake-nvcc" "$2/nvidia/cu13/bin/nvcc"
"""
TOOLS = (
    "awk cat chmod cksum cp find fold grep head ln mkdir mktemp mv readlink rm sed sort tail tee"
)


class Linux:
    """A machine with nothing but these commands, and a user whose home is `directory`."""

    def __init__(self, directory: Path) -> None:
        self.home, self.bin = directory, directory / "bin"
        self.sglang = directory / ".local/lib/pxd/env-sglang"
        getconf = "case $1 in LONG_BIT) echo 64 ;; *) echo glibc 2.39 ;; esac"
        commands = {
            "getconf": getconf,
            "id": "echo 1000",
            "c++": "",
            "fake-uv": UV,
            "fake-nvcc": "",
            "df": "echo; echo d 0 0 99000000",
        }
        write_commands(self.bin, LINUX | commands)
        write_commands(directory / "source/scripts", {"setup": SETUP, "install": "# PXD_SOURCE"})
        write_commands(directory / "source/scripts/packaging", {"check_system": ""})
        for tool in TOOLS.split():
            (self.bin / tool).symlink_to(shutil.which(tool) or tool)

    def has(self, driver: str, *capabilities: str) -> None:
        lines = "".join(f"echo '{capability}, {driver}'; " for capability in capabilities)
        write_commands(self.bin, {"nvidia-smi": lines or "echo version mismatch; exit 18"})

    def install(self, *arguments: str, status: int = 0, **more: str) -> tuple[list[str], str]:
        """Returns PyTorch's build and the extras of each setup, and what the user reads."""
        (setups := self.home / "setups").write_text("")
        variables = {"PATH": self.bin, "HOME": self.home, "PXD_SOURCE": self.home / "source"}
        variables |= more
        command = ["/bin/sh", str(INSTALL), *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=300, env=variables)
        assert done.returncode == status, done.stderr
        return setups.read_text().splitlines(), " ".join((done.stdout + done.stderr).split())


@pytest.mark.parametrize("name", ["bin/pxd", "lib/pxd/source", "lib/pxd/env.previous/thesis"])
def test_a_first_install_replaces_no_foreign_file(name: str, tmp_path: Path) -> None:
    path = tmp_path / ".local" / name
    path.parent.mkdir(parents=True)
    path.write_text("mine")
    assert "move it away" in Linux(tmp_path).install(status=1)[1]
    assert path.read_text() == "mine"


@pytest.mark.parametrize(
    ("gpus", "setups", "words"),
    [
        (("580.95.05", "8.9"), ["cu130 torch"], "scripts/install sglang"),
        (("590.44", "12.1"), ["cu130 torch"], "scripts/install sglang"),
        (("580.95.05", "7.5"), ["cu130 torch"], ""),
        (("580.95.05", "6.1"), ["cpu torch"], "no longer supports GPUs before Turing"),
        (("535.230.02", "6.1"), ["cpu torch"], "Only GGUF models run on the GPU"),
        (("580.95.05", "8.6", "7.0"), ["cu130 torch"], "run only GGUF models"),
        (("580.95.05", "7.0", "6.1"), ["cpu torch"], "GPUs before Turing"),
        (("580.95.05", "12.0", "6.1"), ["cu130 torch"], "are not used"),
        (("570.133.07", "12.0"), ["cpu torch"], "580 or later, not 570"),
        (("550.54", "8.6"), ["cpu torch"], "580 or later, not 550"),
        (("515.65", "8.6"), ["cpu torch"], "525 or later, not 515"),
        (("470.256", "3.7"), ["cpu torch"], "too old"),
        (("",), ["cpu torch"], "nvidia-smi fails"),
        ((), ["cpu torch"], ""),
    ],
)
def test_install_picks_torch_build_by_driver_and_compute_capability(
    tmp_path: Path, gpus: tuple[str, ...], setups: list[str], words: str, monkeypatch
) -> None:
    machine = Linux(tmp_path)
    if gpus:
        machine.has(*gpus)
    found, output = machine.install()
    assert found == setups
    assert words in output
    assert ("! " in output) == bool(words)
    if gpus[1:]:
        # llama.cpp's installer and the daemon must draw the line where the script does.
        monkeypatch.setattr(nvidia, "nvidia_driver", lambda: gpus[0])
        monkeypatch.setattr(nvidia, "nvidia_capabilities", lambda: [*map(float, gpus[1:])])
        assert bool(nvidia.explain_no_cuda_13()) == (setups == ["cpu torch"])
        has_old_card = min(gpus[1:], key=float) in ("6.1", "7.0") and "12.0" not in gpus
        assert nvidia.needs_cuda_12() == (has_old_card or setups == ["cpu torch"])


def test_update_keeps_extras_and_matches_cuda_build_to_driver(tmp_path: Path) -> None:
    machine = Linux(tmp_path)
    machine.has("550.54", "8.9")
    assert machine.install("vlm")[0] == ["cpu vlm torch"]
    machine.has("580.95", "8.9")
    assert machine.install("sglang")[0] == ["cu130 vlm torch", "sglang"]
    machine.has("")
    assert machine.install()[0] == ["cu130 vlm torch", "sglang"]


def test_an_update_installs_only_if_the_source_or_the_gpu_has_changed(tmp_path: Path) -> None:
    machine = Linux(tmp_path)
    machine.install("vlm")
    assert machine.install(PXD_IF_CHANGED="1")[0] == []
    machine.has("580.95", "8.9")
    assert machine.install(PXD_IF_CHANGED="1")[0] == ["cu130 vlm torch"]
    write_commands(tmp_path / "source/pxd", {"new.py": ""})
    assert "Updated" in machine.install(PXD_IF_CHANGED="1")[1]
    assert "Nothing to update" in machine.install(PXD_IF_CHANGED="1")[1]


def test_unchanged_update_reinstalls_only_after_interrupted_download(tmp_path: Path) -> None:
    machine = Linux(tmp_path)
    fallback = """echo '; printf %s "$FALLBACK"' >>"$PXD_VENV/bin/python" """
    write_commands(tmp_path / "source/scripts", {"setup": SETUP + fallback})
    machine.install(FALLBACK="the download broke off")
    assert "Updated" in machine.install(PXD_IF_CHANGED="1", FALLBACK="it does not work here")[1]
    assert "Nothing to update" in machine.install(PXD_IF_CHANGED="1")[1]


def test_broken_update_fails_and_rolls_back(tmp_path: Path) -> None:
    machine = Linux(tmp_path)
    machine.install()
    python = tmp_path / ".local/lib/pxd/env/bin/python"
    working = python.read_text()
    broken = 'echo "; exit 1" >>"$PXD_VENV/bin/python"'
    write_commands(tmp_path / "source/scripts", {"setup": SETUP + broken})
    output = machine.install(status=1)[1]
    assert "Went back" in output
    assert "Updated" not in output
    assert python.read_text() == working


def test_update_rolls_back_if_previously_installed_sglang_fails(tmp_path: Path) -> None:
    machine = Linux(tmp_path)
    machine.has("580.95", "8.9")
    machine.install("sglang")
    (tmp_path / "no-network").touch()
    assert "Went back" in machine.install(status=1)[1]
    assert (machine.sglang / "bin/python").exists()
    shutil.rmtree(machine.sglang)
    assert "Updated" in machine.install()[1]


def test_check_system_lists_missing_packages_in_one_apt_command(tmp_path: Path) -> None:
    write_commands(tmp_path, {"uname": "echo Linux", "id": "echo 1000", "ldconfig": ""})
    command = ["/bin/bash", INSTALL.parent / "packaging/check_system", "llama.cpp"]
    variables = {"PATH": tmp_path, "HOME": tmp_path}
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, env=variables)
    assert done.returncode == 1
    assert done.stderr.endswith("  sudo apt install curl python3 libgomp1 g++\n")


@pytest.mark.parametrize(
    ("link", "status"),
    [
        pytest.param("open/llama_cpp_python-2.0-py3-none-manylinux2014_x86_64", 0, id="available"),
        pytest.param("blocked/llama_cpp_python-2.0-py3-none-linux_x86_64", 1, id="blocked-host"),
        pytest.param("open/llama_cpp_python-1.0-py3-none-linux_x86_64", 1, id="old-release"),
        pytest.param("open/llama_cpp_python-2.0-py3-none-linux_aarch64", 1, id="other-processor"),
        pytest.param("open/archive", 0, id="only-the-archive"),
    ],
)
def test_install_fails_early_without_prebuilt_llama_cpp_or_compiler(
    tmp_path: Path, link: str, status: int
) -> None:
    machine = Linux(tmp_path)
    packaging = tmp_path / "source/scripts/packaging"
    shutil.copy(INSTALL.parent / "packaging/check_system", packaging)
    (packaging / "constraints.txt").write_text("llama-cpp-python==2.0 \\\n")
    archive = link if link.endswith("archive") else "blocked/archive"
    (packaging / "llama_cpp_archives.txt").write_text(f"Linux x86_64 cpu 2.35 0 {archive}\n")
    write_commands(tmp_path / ".cache/pxd-llama.cpp/1.0-cpu-0/fetched", {"outdated.whl": ""})
    (machine.bin / "c++").unlink()
    (machine.bin / "bash").symlink_to("/bin/bash")
    curl = f"""case $* in *blocked*) exit 7 ;; esac; echo '<a href="https://{link}.whl">'"""
    write_commands(machine.bin, {"curl": curl, "python3": "", "ldconfig": "echo libgomp.so.1"})
    setups, output = machine.install(status=status)
    assert setups == ([] if status else ["cpu torch"])
    assert ("apt install g++" in output) == bool(status)


@pytest.mark.parametrize("trouble", ["see above", "install g++", "3 GB are free", "12 work"])
def test_pxd_works_if_sglang_cannot_be_installed(tmp_path: Path, trouble: str) -> None:
    machine = Linux(tmp_path)
    machine.has("580.95", "8.9")
    if trouble == "see above":
        (tmp_path / "no-network").touch()
    elif trouble == "install g++":
        (machine.bin / "c++").unlink()
    elif trouble == "12 work":
        write_commands(machine.bin, {"fake-nvcc": "echo 'error: \"rsqrt\" differs'; exit 1"})
    else:
        write_commands(machine.bin, {"df": "echo; echo d 0 0 3000000"})
    assert f"{trouble}), so pxd prefers GGUF models" in machine.install("sglang", status=1)[1]
    assert (tmp_path / ".local/bin/pxd").exists()
    assert not machine.sglang.exists()


def test_llama_cpp_failure_aborts_linux_install_unless_opted_out(tmp_path: Path) -> None:
    machine = Linux(tmp_path)
    failing = """echo '; [ $2 = -c ] || ! echo no compiler' >>"$PXD_VENV/bin/python" """
    write_commands(tmp_path / "source/scripts", {"setup": SETUP + failing})
    assert "no compiler" in machine.install(status=1)[1]
    assert not (tmp_path / ".local/bin/pxd").exists()
    for arguments in (["vlm", "--no-llama.cpp"], []):
        assert "! " not in machine.install(*arguments)[1]
    assert machine.install("llama.cpp", status=1)[0] == ["cpu vlm torch"]


def test_the_package_allows_the_pythons_that_the_setup_and_the_release_take() -> None:
    root = INSTALL.parents[1]
    allowed = tomllib.loads((root / "pyproject.toml").read_text())["project"]["requires-python"]
    own = (root / ".python-version").read_text().strip()
    [for_sglang] = re.findall(r" python=(3\.\d+)", (root / "scripts/setup").read_text())
    assert own in SpecifierSet(allowed)
    assert for_sglang in SpecifierSet(allowed)
    for name in ("scripts/release", "scripts/packaging/Containerfile", "pxd/docs/hardware.md"):
        assert set(re.findall(r"python[= ]?(3\.\d+)", (root / name).read_text())) == {own}


def test_a_dry_run_writes_nothing(tmp_path: Path) -> None:
    machine = Linux(tmp_path)
    assert machine.install("--dry-run", "sglang")[0] == ["cpu torch x86_64", "sglang x86_64"]
    assert machine.install("--dry-run=macos")[0] == ["vlm macos"]
    assert "requires Linux" in machine.install("--dry-run=macos", "sglang", status=1)[1]
    assert not (tmp_path / ".local").exists()
