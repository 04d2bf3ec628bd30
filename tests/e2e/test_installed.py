"""The hardware guide's command for uv, on a machine without a compiler.

It needs the package index, but takes the pinned versions, which `scripts/setup` has put into uv's
cache. PyTorch would be a download of several GB, so the test only checks that pxd asks for it.
"""

import re
import shutil
import subprocess
import sys
import tomllib
from importlib.metadata import distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from pxd import docs
from tests.e2e.daemons import DEADLINE_S, Daemon, cluster
from tests.support.pages import ROOT

UV = Path(sys.executable).with_name("uv")

pytestmark = pytest.mark.skipif(not UV.exists(), reason="scripts/setup puts uv into .venv")


def run(*command: object, cwd: Path) -> None:
    result = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=DEADLINE_S)
    assert result.returncode == 0, result.stderr


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a repository of the working tree's files, and a `bin` without compilers."""
    root = tmp_path_factory.mktemp("installed")
    source = root / "source"
    shutil.copytree(ROOT / "pxd", source / "pxd", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    run("git", "init", cwd=source)
    run("git", "add", ".", cwd=source)
    run("git", "-c", "user.name=a", "-c", "user.email=a@a.test", "commit", "-m", "a", cwd=source)

    (root / "bin").mkdir()
    (root / "bin/uv").symlink_to(UV)
    (root / "bin/python3").symlink_to(Path(sys.executable).resolve())
    for name in ("bash", "sh", "git", "git-upload-pack", "basename", "sed", "uname"):
        (root / "bin" / name).symlink_to(shutil.which(name))
    pins = re.findall(
        r"^\S+==[^\\\n]+", (ROOT / "scripts/packaging/constraints.txt").read_text(), re.M
    )
    (root / "pins.txt").write_text("\n".join(pins))
    (root / "excluded.txt").write_text("torch")
    return root


def test_the_extra_engines_is_the_extra_torch_for_linux() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    assert extras["engines"] == [f"{each}; sys_platform == 'linux'" for each in extras["torch"]]


@pytest.mark.parametrize("kind", ["wheel", "git"])
def test_the_documented_command_installs_a_pxd_that_splits_a_model(
    kind: str, root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cold_start: None
) -> None:
    variables = {
        "PATH": root / "bin",
        "UV_TOOL_DIR": root / "tools",
        "UV_TOOL_BIN_DIR": tmp_path / "bin",
        "UV_CONSTRAINT": root / "pins.txt",
        "UV_EXCLUDE": root / "excluded.txt",
        # Both installations have the same path, and so share their bytecode.
        "PYTHONPYCACHEPREFIX": root / "bytecode",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    for name in ("PYTHONDONTWRITEBYTECODE", "PYTHONPATH", "VIRTUAL_ENV", "CC", "CXX"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    shutil.rmtree(root / "tools", ignore_errors=True)

    source = f"git+{(root / 'source').as_uri()}"
    if kind == "wheel":
        run("uv", "build", "--wheel", "--out-dir", tmp_path, cwd=root / "source")
        [source] = map(str, tmp_path.glob("pxd-*.whl"))
    [command] = re.findall(r"^uv tool install .*", docs.read("hardware"), re.M)
    run("bash", "-c", command.replace("git+URL", source), cwd=tmp_path)

    [packages] = root.glob("tools/pxd/lib/*/site-packages")
    installed = {package.name: package for package in distributions(path=[str(packages)])}
    # uv's cache may hold what an earlier installation compiled. No index has wheels with this tag.
    assert not [name for name in installed if "-linux_" in installed[name].read_text("WHEEL")]
    [extra] = re.findall(r"pxd\[(\w+)\]", command)
    for platform, needs_torch in (("linux", True), ("darwin", False)):
        environment = {"extra": extra, "sys_platform": platform}
        required = map(Requirement, installed["pxd"].requires)
        names = {
            each.name for each in required if each.marker and each.marker.evaluate(environment)
        }
        assert ("mlx" in names, "torch" in names) == (True, needs_torch)

    advice = subprocess.run(
        [tmp_path / "bin/pxd", "update"], capture_output=True, text=True, timeout=DEADLINE_S
    )
    [update] = re.findall(r"uv tool install .*'", advice.stdout + advice.stderr)
    run("bash", "-c", update, cwd=tmp_path)

    monkeypatch.setattr(Daemon, "launcher", [str(tmp_path / "bin/pxd")])
    with cluster(tmp_path, ["anna", "ben"], "--max-layers", "4") as [anna, _]:
        assert anna.pxd("run", "demo", "What is 17 + 25?").stdout.strip() == "42"
