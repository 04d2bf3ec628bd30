"""Finds out whether pxd can convert a GGUF file, without converting its weights."""

import os
import subprocess
import tempfile
from contextlib import closing

from pxd.models.convert.copy_jobs import COMMAND, CopyJob, Failed, report_decoder
from pxd.process.child_process import worker_environment
from pxd.process.worker_socket import FrameSocket, socket_pair
from pxd.wire import WireError

TIMEOUT_S = 120.0


def why_unusable(source: str) -> str:
    """Say why pxd cannot run a GGUF file, or Ollama's manifest of one. The answer is empty if it
    can, if that is not known in time, and for any other source. Blocks for seconds, and raises
    `OSError`."""
    if not os.path.isabs(source) or not os.path.isfile(source):
        return ""
    ours, theirs = socket_pair()
    ours.settimeout(TIMEOUT_S)
    with tempfile.TemporaryDirectory(prefix="pxd-") as scratch, ours:
        with theirs:
            process = subprocess.Popen(
                [*COMMAND, str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=worker_environment(),
            )
        try:
            with closing(FrameSocket(ours, report_decoder)) as frames:
                frames.send(CopyJob("gguf", source, os.path.join(scratch, "copy")))
                # It says what it needs once it has checked everything.
                report, _ = frames.receive()
        except (EOFError, ConnectionError, TimeoutError, WireError):
            return ""
        finally:
            process.kill()
            process.wait()
    return report.reason if isinstance(report, Failed) else ""
