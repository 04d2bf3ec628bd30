"""Questions, and their answers as `reference.py` computes them."""

import json
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Any

QUESTIONS = ("Count from 1 to 20.", "Say the alphabet.", "tell me something " * 12)
MAX_TOKENS = 40


def reference(models: Collection[Path]) -> list[list[dict[str, Any]]]:
    directories = ",".join(map(str, models))
    command = [sys.executable, "-m", "tests.e2e.reference", directories, str(MAX_TOKENS)]
    done = subprocess.run([*command, *QUESTIONS], capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    answers: list[list[dict[str, Any]]] = json.loads(done.stdout.splitlines()[-1])
    return answers
