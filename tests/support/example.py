"""Runs the program of `scripts/example` in this environment, without setting one up."""

import subprocess
import sys

from tests.support.pages import ROOT

ANSWERS = [f"What is {a} + {b}? -> {a + b}" for a, b in ((8, 9), (17, 25))]


def run_example(*arguments: str) -> "subprocess.CompletedProcess[str]":
    command = [sys.executable, "-m", "scripts.lib.example", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600)


def check_answers(first: str, last: str) -> None:
    """Check that stages on these backends calculate both sums correctly."""
    result = run_example(first, last)
    assert result.returncode == 0, result.stderr
    lines = result.stdout.splitlines()
    assert f"layers [0, 4) run on {first}" in lines
    assert f"layers [4, 8) run on {last}" in lines
    assert lines[-2:] == ANSWERS
