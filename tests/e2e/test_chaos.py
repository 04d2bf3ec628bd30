"""scripts/check chaos itself: a short run must pass."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


@pytest.mark.extended
def test_a_short_run_loses_no_request(tmp_path: Path) -> None:
    written = tmp_path / "report.json"
    # In less time nothing happens where daemons get no disks of their own, which takes root.
    options = ("--minutes", "0.3", "--seed", "2", "--nodes", "3", "--clients", "4")
    command = [
        sys.executable,
        "-m",
        "tests.checks.chaos",
        *options,
        "--no-flips",
        "--json",
        str(written),
    ]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=400)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(written.read_text())
    assert report["finished"] > 0
    assert report["faults"]
    assert (report["wrong"], report["lost"], report["leaks"]) == ([], [], [])
