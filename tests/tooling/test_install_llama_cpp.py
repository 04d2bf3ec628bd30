"""Where llama.cpp comes from. A local server stands in for the download sites."""

import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import threading
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from zipfile import ZipFile

import pytest

from scripts.packaging import install_llama_cpp as script
from tests.simulated_card.build import ggml_source, installed_libraries
from tests.simulated_card.card import SimulatedCard, skip_without_card
from tests.tooling.fake_commands import write_commands

RELEASE = script.pinned()[0]
START = f"llama_cpp_python-{RELEASE}"
WHEEL = f"{START}-py3-none-any.whl"
UV = f"""
PATH=/usr/bin:/bin
case $* in
*wheel.cmake=false*) mkdir binding && cp "$XDG_CACHE_HOME/binding.zip" binding/{WHEEL} ;;
*) echo "$CMAKE_ARGS" >>"$XDG_CACHE_HOME/builds"; echo '[1/2] Building'; echo built >{WHEEL} ;;
esac
"""


class Handler(SimpleHTTPRequestHandler):
    def copyfile(self, source, outputfile) -> None:
        outputfile.write(source.read(20 if self.path.endswith("?cut") else -1))


class Site:
    def __init__(self, directory: Path, url: str) -> None:
        self.directory = directory
        self.url = url

    def publish(self, index: str, names: list[str], content: str) -> None:
        page = self.directory / index / "llama-cpp-python"
        page.mkdir(parents=True)
        digest = hashlib.sha256(content.encode()).hexdigest()
        links = [f'<a href="{name}#sha256={digest}">' for name in names]
        (page / "index.html").write_text("".join(links))
        for name in names:
            (page / name).write_text(content if name.startswith(START) else "another release")

    def publish_archive(self, backend: str, libraries: Path, query: str = "") -> Path:
        path = self.directory / f"{libraries.name}.tar.gz"
        with tarfile.open(path, "w:gz", compresslevel=1) as archive:
            archive.add(libraries, libraries.name)
        digest = hashlib.sha256(path.read_bytes()).hexdigest()
        target = f"{platform.system()} {platform.machine()} {backend} 0"
        with script.ARCHIVES.open("a") as pins:
            print(target, digest, f"{self.url}/{path.name}{query}", file=pins)
        return path


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(script, "ARCHIVES", tmp_path / "archives.txt")
    script.ARCHIVES.touch()
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield Site(tmp_path, f"http://127.0.0.1:{server.server_port}")
        server.shutdown()


class Machine:
    """It has an NVIDIA GPU, and stand-ins for uv and the probe. Wheels say where they came from."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.installed = ""
        self.libraries: list[str] = []
        self.works = {"archive", "cu130", "cpu", "built"}

    def install(self, wheel: Path, *_: object, **__: bool) -> None:
        if wheel.parent.name.startswith("archive"):
            origin = "archive"
            with ZipFile(wheel) as files:
                self.libraries = [name for name in files.namelist() if "/lib/" in name]
        else:
            origin = wheel.read_text().strip()
        if origin not in self.works:
            raise script.Unavailable("it finds no GPU")
        self.installed = origin

    @property
    def builds(self) -> list[str]:
        file = self.directory / "builds"
        return file.read_text().splitlines() if file.exists() else []


@pytest.fixture
def machine(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine(tmp_path)
    write_commands(tmp_path / "bin", {"uv": UV, "c++": "", "nvidia-smi": "echo 580.95.05"})
    write_commands(tmp_path / "llama-b1", {"libllama.so": "", "llama-server": ""})
    with ZipFile(tmp_path / "binding.zip", "w") as binding:
        binding.writestr(f"{START}.dist-info/RECORD", "")
    site.publish("pypi", [f"{START}.tar.gz"], "source")
    changes = {
        "INDEX": f"{site.url}/index",
        "PYPI": f"{site.url}/pypi",
        "UV": str(tmp_path / "bin/uv"),
        "TOOLKITS": (),
        "pinned": lambda: (RELEASE, [hashlib.sha256(b"source").hexdigest()]),
        "install": machine.install,
        "find_backends": lambda: ["cu130", "cpu"],
        "find_working_release": lambda _: None,
    }
    for name, value in changes.items():
        monkeypatch.setattr(script, name, value)
    monkeypatch.setenv("PATH", os.fspath(tmp_path / "bin"))
    monkeypatch.setenv("XDG_CACHE_HOME", os.fspath(tmp_path))
    return machine


def test_archive_is_preferred_over_wheel_and_bundles_cuda_runtime(
    machine: Machine, site: Site
) -> None:
    site.publish("index/cu130", [WHEEL], "cu130")
    write_commands(site.directory / "cudart", {"libcudart.so.12": ""})
    site.publish_archive("cuda", site.directory / "llama-b1")
    site.publish_archive("cuda", site.directory / "cudart")
    assert (script.main([]), machine.installed) == (0, "archive")
    assert machine.libraries == ["llama_cpp/lib/libcudart.so.12", "llama_cpp/lib/libllama.so"]


@pytest.mark.parametrize("fault", ["wrong hash", "broke off", "status 404", "finds no GPU"])
def test_bad_archive_falls_back_to_wheel(
    machine: Machine, site: Site, fault: str, capsys: pytest.CaptureFixture[str]
) -> None:
    site.publish("index/cu130", [WHEEL], "cu130")
    query = "?cut" if fault == "broke off" else ""
    archive = site.publish_archive("cuda", site.directory / "llama-b1", query)
    if fault == "wrong hash":
        archive.write_bytes(archive.read_bytes() + b"\0")
    elif fault == "status 404":
        archive.unlink()
    elif fault == "finds no GPU":
        machine.works.remove("archive")
    assert (script.main([]), machine.installed) == (0, "cu130")
    said = capsys.readouterr()
    assert fault in said.err
    assert ("tries again" in said.out) == (fault == "broke off")


@pytest.mark.parametrize(
    ("glibc", "driver", "reason"),
    [
        ("2.41", "550.163.01", ""),
        ("2.36", "580.95", "glibc 2.39 .* has 2.36"),
        ("2.39", "535.54", "driver 550 .* has 535"),
        ("2.41", "", "finds none"),
    ],
)
def test_cuda_archive_requires_minimum_glibc_and_driver(
    glibc: str, driver: str, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(platform, "system", lambda: "Linux")
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(platform, "libc_ver", lambda: ("glibc", glibc))
    monkeypatch.setattr(script.hardware, "nvidia_driver", lambda: driver)
    with pytest.raises(script.Unavailable, match=reason) if reason else nullcontext():
        assert len(script.find_archives("cu130")) == 2


@pytest.mark.parametrize("is_pypi_up", [True, False])
def test_pascal_card_on_an_old_system_gets_the_cuda_12_wheel_with_nvidias_libraries(
    is_pypi_up: bool, site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    smi = "case $1 in *compute_cap) echo 6.1 ;; *) echo 535.230.02 ;; esac"
    uv = f'echo "$*" >>{tmp_path}/calls; case $* in *cublas*) exit {int(not is_pypi_up)} ;; esac'
    write_commands(tmp_path / "bin", {"nvidia-smi": smi, "uv": uv})
    monkeypatch.setenv("PATH", os.fspath(tmp_path / "bin"))
    monkeypatch.setenv("XDG_CACHE_HOME", os.fspath(tmp_path))
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(platform, "libc_ver", lambda: ("glibc", "2.35"))
    monkeypatch.setattr(script, "detect_gpu_vendor", lambda: "NVIDIA")
    monkeypatch.setattr(script, "UV", str(tmp_path / "bin/uv"))
    monkeypatch.setattr(script, "INDEX", f"{site.url}/index")
    monkeypatch.setattr(script, "PYPI", f"{site.url}/pypi")
    monkeypatch.setattr(script, "probe", lambda *_, **__: None)
    site.publish_archive("cuda", tmp_path / "bin")  # The driver is too old for it.
    empty_zip = "PK\x05\x06" + 18 * "\0"
    for backend in ("cu125", "cu130", "cpu"):
        site.publish(f"index/{backend}", [WHEEL], empty_zip)

    assert script.main([]) == (0 if is_pypi_up else 1)
    calls = (tmp_path / "calls").read_text()
    assert f"--constraint {script.PINS} nvidia-cuda-runtime-cu12 nvidia-cublas-cu12" in calls
    installed = re.findall(rf"--reinstall .*/{RELEASE}-(\w+)-", calls)
    assert installed == (["cu125"] if is_pypi_up else [])
    assert all(f"\n{name}==" in script.PINS.read_text() for name in script.CUDA_12_LIBRARIES)


def test_cpu_fallback_explains_why_gpu_archive_wheel_and_build_failed(
    machine: Machine,
    site: Site,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    site.publish_archive("cuda", site.directory / "llama-b1")
    monkeypatch.setattr(script.hardware, "nvidia_driver", lambda: "535.54")
    monkeypatch.setattr(script, "INDEX", "http://127.0.0.1:1")
    assert script.main([]) == 0
    assert re.search("has 535.*Connection refused.*nvcc", capsys.readouterr().out)


def test_the_wheel_for_the_gpu_is_taken_if_it_works(
    machine: Machine, site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    others = ["llama_cpp_python-0.1.0-py3-none-any.whl", f"{START}-py3-none-win_amd64.whl"]
    for backend in ("cu130", "cpu"):
        site.publish(f"index/{backend}", [*others, WHEEL], backend)
    assert (script.main([]), machine.installed, capsys.readouterr().out) == (0, "cu130", "")
    machine.works.remove("cu130")
    assert (script.main([]), machine.installed, machine.builds) == (0, "cpu", [])
    assert re.search("on the CPU: for cu130, .*it finds no GPU", capsys.readouterr().out)


def test_a_wheel_with_another_hash_than_its_index_is_refused(machine: Machine, site: Site) -> None:
    site.publish("index/cpu", [WHEEL], "cpu")
    (site.directory / "index/cpu/llama-cpp-python" / WHEEL).write_text("cpu\n")
    assert (script.main([]), machine.installed) == (0, "built")


@pytest.mark.parametrize(("installed", "status"), [(RELEASE, 0), ("0.1.0", 1)])
def test_a_working_gpu_build_is_not_replaced_by_the_cpu_build(
    machine: Machine, site: Site, installed: str, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.publish("index/cpu", [WHEEL], "cpu")
    monkeypatch.setattr(script, "find_working_release", lambda _: installed)
    assert (script.main([]), machine.installed) == (status, "")


def test_source_build_without_wheel_index_is_cached_per_backend(
    machine: Machine, capsys: pytest.CaptureFixture[str]
) -> None:
    assert (script.main([]), script.main([]), len(machine.builds)) == (0, 0, 1)
    said = capsys.readouterr()
    assert "needs the compiler nvcc" in said.out
    assert "50 %" in said.err
    write_commands(machine.directory / "bin", {"nvcc": ""})
    assert (script.main([]), capsys.readouterr().out) == (0, "")
    assert ["-DGGML_CUDA=ON" in options for options in machine.builds] == [False, True]


def test_portable_flag_builds_from_source_without_openmp(machine: Machine, site: Site) -> None:
    site.publish("index/cpu", [WHEEL], "cpu")
    assert (script.main(["--portable"]), machine.installed) == (0, "built")
    assert "-DGGML_OPENMP=OFF" in machine.builds[0]


def test_a_source_with_another_hash_is_not_built(
    machine: Machine, capsys: pytest.CaptureFixture[str]
) -> None:
    (machine.directory / f"pypi/llama-cpp-python/{START}.tar.gz").write_text("changed")
    assert (script.main([]), machine.builds) == (1, [])
    assert "`scripts/install llama.cpp`" in capsys.readouterr().out


def test_a_gpu_wheel_that_crashes_on_the_cpu_is_not_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands: list[tuple[str, ...]] = []
    monkeypatch.setattr(script, "_uv_pip", lambda *arguments: commands.append(arguments))
    monkeypatch.setattr(script, "PROBE", tmp_path / "probe.py")
    script.PROBE.write_text(
        "import os, signal\n"
        "if os.environ['CUDA_VISIBLE_DEVICES'] == '-1': signal.raise_signal(signal.SIGILL)"
    )
    with pytest.raises(script.Unavailable, match="Illegal instruction"):
        script.install(Path(WHEEL), "cu130", tmp_path, on_gpu=True)
    assert all("--target" in command for command in commands if WHEEL in command)


@pytest.mark.slow
@pytest.mark.parametrize("state", ["metal", "full", "found no GPU", "wrong answers"])
def test_the_probe_rejects_a_missing_or_wrong_gpu_but_not_a_full_one(
    state: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    skip_without_card()
    card = SimulatedCard(
        tmp_path, 512, computes=state != "wrong answers", is_metal=state == "metal"
    )
    for name, value in card.environment().items():
        monkeypatch.setenv(name, value)
    if state == "full":
        card.take(512)
    elif state == "found no GPU":
        card.lose()
    if state in ("metal", "full"):
        script.probe("vulkan", on_gpu=True)
    else:
        with pytest.raises(script.Unavailable, match=state):
            script.probe("vulkan", on_gpu=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("original", "reason"),
    [
        pytest.param(b"_ZTV19llama_kv_cache_dsv4", "llama_kv_cache_dsv", id="class"),
        pytest.param(b"%s: size", "size of the KV cache", id="cache-log"),
        pytest.param(b"compute buffer size", "size of the compute buffer", id="compute-log"),
    ],
)
def test_probe_rejects_build_with_changed_symbols_or_log_messages(
    original: bytes, reason: str, tmp_path: Path
) -> None:
    skip_without_card()
    shutil.copytree(installed_libraries().parent, tmp_path / "llama_cpp")
    for library in tmp_path.glob("llama_cpp/lib/libllama.so*"):
        library.write_bytes(library.read_bytes().replace(original, original[:-1] + b"X"))
    with pytest.raises(script.Unavailable, match=reason):
        script.probe("cpu", on_gpu=False, packages=tmp_path)


def copy_with_loadable_backend(target: Path) -> None:
    """Give the installed libraries the layout of llama.cpp's archives for Linux, in seconds."""
    shutil.copytree(installed_libraries(), target)
    if not (target / "libggml-cpu.so.1").exists():
        return  # They came from such an archive.
    ggml = ggml_source()
    command = ["c++", "-shared", "-fPIC", "-DNDEBUG", f"-I{ggml}/include", "-Wl,-rpath,$ORIGIN"]
    registry = [ggml / "src/ggml-backend-reg.cpp", ggml / "src/ggml-backend-dl.cpp"]
    options = ["-std=c++17", "-Wl,-soname,libggml.so.1", "-o", "libggml.so.1", "libggml-base.so"]
    subprocess.run([*command, *registry, *options], cwd=target, check=True)
    (target / "variant.cpp").write_text(
        '#include "ggml-cpu.h"\n'
        'extern "C" void *ggml_backend_init() { return ggml_backend_cpu_reg(); }\n'
        'extern "C" int ggml_backend_score() { return 1; }\n'
    )
    options = ["variant.cpp", "-o", "libggml-cpu-variant.so", "libggml-cpu.so"]
    subprocess.run([*command, *options], cwd=target, check=True)
    (target / "libggml.so").unlink()
    (target / "libggml.so").symlink_to("libggml.so.1")


@pytest.mark.slow
def test_an_archive_with_loadable_backends_runs_a_model(site: Site, tmp_path: Path) -> None:
    skip_without_card()
    copy_with_loadable_backend(tmp_path / "llama-b1")
    site.publish_archive("cpu", tmp_path / "llama-b1")
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    with ZipFile(script.repack(script.find_archives("cpu"), scratch)) as wheel:
        wheel.extractall(tmp_path / "packages")
    script.probe("cpu", on_gpu=False, packages=tmp_path / "packages")
    for backend in tmp_path.glob("packages/llama_cpp/lib/libggml-cpu-*.so"):
        backend.unlink()
    with pytest.raises(script.Unavailable, match="no backend that runs on this CPU"):
        script.probe("cpu", on_gpu=False, packages=tmp_path / "packages")
