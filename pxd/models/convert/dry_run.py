"""Finds out whether pxd can convert a GGUF file, without converting its weights."""

import os
import subprocess
import sys
import tempfile

from pxd.process.child_process import worker_environment

TIMEOUT_S = 120.0


def why_unusable(source: str) -> str:
    """Say why pxd cannot run a GGUF file, or Ollama's manifest of one. The answer is empty if it
    can, if that is not known in time, and for any other source. Blocks for seconds, and raises
    `OSError`."""
    if not os.path.isabs(source) or not os.path.isfile(source):
        return ""
    with tempfile.TemporaryDirectory(prefix="pxd-") as scratch:
        module = "pxd.models.convert.gguf_file"
        try:
            ended = subprocess.run(
                [sys.executable, "-P", "-m", module, source, os.path.join(scratch, "copy")],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                check=False,
                env=worker_environment(),
                timeout=TIMEOUT_S,
            )
        except subprocess.TimeoutExpired:
            return ""
    # Once all is checked, the process says what it needs, and ends because nobody answers.
    lines = ended.stdout.decode(errors="replace").splitlines()
    return "" if not lines or any(line.startswith("needs ") for line in lines) else lines[-1]
