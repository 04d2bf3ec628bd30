"""The summary with which scripts/test ends, from the reports of a real pytest."""

import subprocess
import sys
from pathlib import Path

from scripts.summarize_tests import summarize

CASES = """
import pytest

@pytest.mark.parametrize("number", [1.5, 2])
def test_even(number):
    assert number % 2 == 0

def test_browser():
    pytest.skip("install chromium")

def test_interrupted():
    raise KeyboardInterrupt
"""
NEEDS_LLAMA_CPP = """
import sys, pytest
sys.modules["llama_cpp"] = None
pytest.importorskip("llama_cpp")
"""


def run_part(directory: Path, name: str, selection: str) -> None:
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "--junit-xml", f"{name}.xml", "-k", selection],
        cwd=directory,
        env={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        timeout=120,
    )
    (directory / f"{name}.status").write_text(f"{result.returncode}\n")


def test_the_summary_counts_every_part_and_every_kind_of_failure(tmp_path: Path, capsys) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_cases.py").write_text(CASES)
    (tmp_path / "tests/test_gguf.py").write_text(NEEDS_LLAMA_CPP)
    (tmp_path / "ruff.status").write_text("0\n")
    assert summarize(tmp_path) == 0
    capsys.readouterr()

    run_part(tmp_path, "first", "even")
    run_part(tmp_path, "second", "not even")
    (tmp_path / "mypy.status").write_text("1\n")
    assert summarize(tmp_path) == 1
    assert capsys.readouterr().out.splitlines()[2:] == [
        "SKIPPED [1] llama.cpp is missing: install a C++ compiler, then run `scripts/setup dev`",
        "SKIPPED [1] install chromium",
        "FAILED mypy (exit status 1)",
        "FAILED second (exit status 2)",
        "FAILED tests/test_cases.py::test_even[1.5]",
        "1 passed, 3 failed, 2 skipped",
    ]
