"""SGLang's workers run in an environment beside the daemon's."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import pxd
from pxd.cluster.records import Device
from pxd.executors.environments import (
    describe_versions,
    is_in_this_environment,
    is_installed,
    resolve_worker_python,
)
from pxd.executors.executor_choice import add_preferred_executor, software_fingerprint
from pxd.executors.protocol import ExecutorError
from pxd.machine.process import child_process
from pxd.settings import Settings

pytestmark = pytest.mark.skipif(is_in_this_environment("sglang"), reason="SGLang is in this one")


def install(prefix: Path, package: str, release: str) -> None:
    [packages] = prefix.glob("lib/python3*/site-packages")
    (packages / f"{package}.py").write_text(f"__version__ = {release!r}")
    (info := packages / f"{package}-1.dist-info").mkdir(exist_ok=True)
    (info / "METADATA").write_text(f"Name: {package}\nVersion: {release}\n")


@pytest.fixture
def prefix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """SGLang's environment beside one into which pxd was copied, with another PyTorch."""
    prefix = tmp_path / "env-sglang"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", prefix], check=True)
    for package, release in (("pxd", pxd.__version__), ("sglang", "1"), ("torch", "99")):
        install(prefix, package, release)
    (prefix / ".pxd-installed").touch()
    (packages := tmp_path / "env/site-packages").mkdir(parents=True)
    (packages / "torch.py").write_text("__version__ = 'that of the daemon'")
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "env"))
    monkeypatch.delenv("SGLANG_USE_CPU_ENGINE", raising=False)
    monkeypatch.setattr(child_process, "PACKAGE_ROOT", packages)
    return prefix


def test_workers_get_the_libraries_of_their_own_environment(prefix: Path) -> None:
    python, variables = resolve_worker_python("sglang")
    command = [python, "-P", "-c", "import torch; print(torch.__version__)"]
    assert subprocess.check_output(command, env=variables, text=True) == "99\n"
    assert variables["PATH"].split(os.pathsep)[0] == str(prefix / "bin")
    assert describe_versions("sglang").endswith(" sglang 1 torch 99")
    assert resolve_worker_python("torch")[0] == sys.executable
    install(prefix, "pxd", "0.0.1")
    with pytest.raises(ExecutorError, match="pxd update"):
        resolve_worker_python("sglang")


def test_auto_executor_adds_sglang_only_on_cuda_and_if_fully_installed(prefix: Path) -> None:
    gpu, settings = Device(kind="cuda", executors=("torch",)), Settings(data_dir=prefix, name="a")
    both = add_preferred_executor("auto", gpu)
    assert both.executors == ("sglang", "torch")
    assert add_preferred_executor("torch", gpu) == gpu
    for other in (Device(kind=kind, executors=("torch",)) for kind in ("cpu", "rocm")):
        assert add_preferred_executor("auto", other) == other
    before = software_fingerprint(settings, [both])
    install(prefix, "sglang", "2")
    assert software_fingerprint(settings, [both]) != before
    (prefix / ".pxd-installed").unlink()
    assert not is_installed("sglang")
    assert add_preferred_executor("auto", gpu) == gpu
