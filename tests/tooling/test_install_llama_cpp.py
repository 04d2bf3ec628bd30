"""Where llama.cpp comes from, with stand-ins for the indexes, for uv and for the GPU."""

import hashlib
import os
from pathlib import Path

import pytest

from scripts.packaging import install_llama_cpp as script
from tests.tooling.fake_commands import write_commands

START = f"llama_cpp_python-{script.pinned()[0]}"
WHEEL = f"{START}-py3-none-any.whl"
UV = f"""
[ "$1" = build ] || exit 0
echo "$CMAKE_ARGS" >>"$XDG_CACHE_HOME/builds"
echo '[1/2] Building'
echo built >{WHEEL}
"""


class Machine:
    """It has an NVIDIA GPU. Wheels hold a word that says where they came from."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.installed, self.works = directory, "", {"cu130", "cpu", "built"}

    def publish(self, index: str, names: list[str], content: str) -> None:
        (page := self.directory / index / "llama-cpp-python").mkdir(parents=True)
        (page / "index.html").write_text("".join(f'<a href="{name}#sha256=0">' for name in names))
        for name in names:
            (page / name).write_text(content if name.startswith(START) else "another release")

    def install(self, wheel: Path, **_: bool) -> None:
        self.installed = wheel.read_text().strip()
        if self.installed not in self.works:
            raise script.Unavailable("it finds no GPU")

    @property
    def builds(self) -> list[str]:
        file = self.directory / "builds"
        return file.read_text().splitlines() if file.exists() else []


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine, real_open = Machine(tmp_path), script.urlopen
    write_commands(tmp_path / "bin", {"uv": UV, "c++": ""})
    machine.publish("pypi", [f"{START}.tar.gz"], "source")
    pins = script.pinned()[0], [hashlib.sha256(b"source").hexdigest()]
    changes = {
        "INDEX": (tmp_path / "index").as_uri(),
        "PYPI": (tmp_path / "pypi").as_uri(),
        "UV": str(tmp_path / "bin/uv"),
        "TOOLKITS": (),
        "pinned": lambda: pins,
        "install": machine.install,
        "find_backends": lambda: ["cu130", "cpu"],
        "urlopen": lambda url, **_: real_open(url + "index.html" * url.endswith("/")),
    }
    for name, value in changes.items():
        monkeypatch.setattr(script, name, value)
    monkeypatch.setenv("PATH", os.fspath(tmp_path / "bin"))
    monkeypatch.setenv("XDG_CACHE_HOME", os.fspath(tmp_path))
    return machine


def test_the_wheel_for_the_gpu_is_taken_if_it_works(
    machine: Machine, capsys: pytest.CaptureFixture[str]
) -> None:
    others = ["llama_cpp_python-0.1.0-py3-none-any.whl", f"{START}-py3-none-win_amd64.whl"]
    for backend in ("cu130", "cpu"):
        machine.publish(f"index/{backend}", [*others, WHEEL], backend)
    assert (script.main([]), machine.installed, capsys.readouterr().out) == (0, "cu130", "")
    machine.works.remove("cu130")
    assert (script.main([]), machine.installed, machine.builds) == (0, "cpu", [])
    assert "on the CPU: for cu130, it finds no GPU" in capsys.readouterr().out


def test_without_the_index_it_is_built_once_for_each_backend(
    machine: Machine, capsys: pytest.CaptureFixture[str]
) -> None:
    assert (script.main([]), script.main([]), len(machine.builds)) == (0, 0, 1)
    said = capsys.readouterr()
    assert "needs the compiler nvcc" in said.out
    assert "50 %" in said.err
    write_commands(machine.directory / "bin", {"nvcc": ""})
    assert (script.main([]), capsys.readouterr().out) == (0, "")
    assert ["-DGGML_CUDA=ON" in each for each in machine.builds] == [False, True]


def test_a_portable_wheel_is_always_built(machine: Machine) -> None:
    machine.publish("index/cpu", [WHEEL], "cpu")
    assert (script.main(["--portable"]), machine.installed) == (0, "built")
    assert "-DGGML_OPENMP=OFF" in machine.builds[0]


def test_a_source_with_another_hash_is_not_built(
    machine: Machine, capsys: pytest.CaptureFixture[str]
) -> None:
    (machine.directory / f"pypi/llama-cpp-python/{START}.tar.gz").write_text("changed")
    assert (script.main([]), machine.builds) == (1, [])
    assert "`scripts/install llama.cpp`" in capsys.readouterr().out


def test_a_gpu_wheel_that_crashes_on_the_cpu_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    crash = "import os; assert os.environ['CUDA_VISIBLE_DEVICES'] != '-1', 'illegal instruction'"
    monkeypatch.setattr(script, "_uv_pip", lambda *_: None)
    monkeypatch.setattr(script, "_PROBE", crash)
    with pytest.raises(script.Unavailable, match="illegal instruction"):
        script.install(Path(WHEEL), needs_gpu=True)
