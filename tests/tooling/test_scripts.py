"""What holds for all scripts: they have a --help, and they install pinned versions."""

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
FILES = sorted(path for path in (ROOT / "scripts").iterdir() if path.is_file())
SCRIPTS = [path.name for path in FILES if os.access(path, os.X_OK)]


@pytest.mark.parametrize("name", SCRIPTS)
def test_help_prints_the_usage_and_does_nothing_else(name: str, tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    # With no other programs, a script that ignores --help cannot install anything.
    for program in ("bash", "cat", "dirname", "grep", "sed"):
        (tmp_path / "bin" / program).symlink_to(shutil.which(program))
    before = set(tmp_path.rglob("*"))
    result = subprocess.run(
        [f"scripts/{name}", "--help"],
        cwd=tmp_path,
        env={"PATH": str(tmp_path / "bin"), "HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.startswith(f"Usage: scripts/{name} ")
    assert set(tmp_path.rglob("*")) == before


def test_paths_and_modules_that_scripts_name_exist() -> None:
    """No other test runs the long checks, so a move would break them unnoticed."""
    scripts = [*(ROOT / "scripts" / name for name in SCRIPTS), *ROOT.glob("[st]*/**/*.sh")]
    gone = []
    for script in scripts:
        text = script.read_text()
        paths = re.findall(
            r"(?:(?<=\s)|(?<=\$PWD/))\w*(?:tests|scripts)/[\w/.-]*\w(?![\w$*])", text
        )
        modules = re.findall(r"(?<=\s)(?:tests|scripts)(?:\.\w+)+", text)
        for name in (*paths, *(module.replace(".", "/") for module in modules)):
            if not (ROOT / name).exists() and not (ROOT / f"{name}.py").exists():
                gone.append(f"{script.relative_to(ROOT)}: {name}")
    assert not gone


@pytest.mark.parametrize(
    ("file", "extras"),
    [
        ("constraints.txt", ("dev", "pytest", "test", "torch", "vlm", "llama-cpp")),
        ("constraints-sglang.txt", ("sglang", "pytest")),
    ],
)
def test_every_dependency_is_pinned_with_hashes(file: str, extras: tuple[str, ...]) -> None:
    """uv installs what the constraints do not name without checking a hash."""
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project = pyproject["project"]
    wanted = [
        *project["dependencies"],
        *pyproject["build-system"]["requires"],
        *pyproject["dependency-groups"]["setup"],
        *(line for extra in extras for line in project["optional-dependencies"][extra]),
    ]
    text = (ROOT / "scripts/packaging" / file).read_text()
    pins = dict(re.findall(r"^(\S+)==(\S+).*\\\n +--hash=sha256:", text, re.MULTILINE))
    for requirement in map(Requirement, wanted):
        name = canonicalize_name(requirement.name)
        if name != "pxd":
            assert name in pins, f"run scripts/lock: {name} is missing"
            assert pins[name] in requirement.specifier, f"run scripts/lock for {requirement}"
