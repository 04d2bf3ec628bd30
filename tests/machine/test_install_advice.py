"""Errors name what the user has: the clone's scripts, or the wheel's extras."""

import sys
import tomllib
from pathlib import Path

import pytest

from pxd.machine import install_advice

PYPROJECT = Path(__file__).parents[2] / "pyproject.toml"


@pytest.mark.parametrize("component", ["llama.cpp", "torch", "vlm"])
def test_how_to_add_names_the_install_script_or_an_existing_wheel_extra(
    component: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert install_advice.how_to_add(component) == f"run `scripts/install {component}`"
    monkeypatch.setattr(install_advice, "_ROOT", tmp_path / "env/site-packages")
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "env"))
    named = install_advice.how_to_add(component).split("`")[3]
    assert named in tomllib.loads(PYPROJECT.read_text())["project"]["optional-dependencies"]


@pytest.mark.parametrize(("gpus", "suits"), [([], False), ([7.5], False), ([6.1, 8.6], True)])
def test_suggest_sglang_requires_a_gpu_of_sufficient_compute_capability(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, gpus: list[float], suits: bool
) -> None:
    monkeypatch.setattr("sys.prefix", str(tmp_path))
    assert ("scripts/install sglang" in install_advice.suggest_sglang(gpus)) == suits
