"""Renders Markdown with limits of time and size, in the fork server
`python -m pxd.web.markdown_worker FD`. Some of Pygments' lexers take exponential time.
"""

import socket
import sys
from contextlib import suppress

import msgspec

from pxd.framing import WireError
from pxd.machine.process.fork_server import serve_forks, set_cpu_time_alarm
from pxd.machine.process.helper_limits import limit_helper
from pxd.machine.process.worker_socket import FrameSocket
from pxd.web.markdown import render, render_guide
from pxd.web.markdown_process import FRAME_LIMITS, Rendered, Style

BASE_CPU_LIMIT_S = 1.0
CHARACTERS_PER_S = 100_000
"""A long text gets another second of processor time for every this many characters."""
MAX_MEMORY_BYTES = 512 << 20


def _serve_requests(connection: socket.socket) -> None:
    """Render texts in a forked worker, until the daemon disconnects or a limit is exceeded."""
    limit_helper(MAX_MEMORY_BYTES)
    frames = FrameSocket(connection, msgspec.msgpack.Decoder(tuple[str, Style]), FRAME_LIMITS)
    # The HTML may be too large to build or send. Exiting tells the daemon to fall back.
    with suppress(MemoryError, WireError):
        while True:
            (text, style), _ = frames.receive()
            set_cpu_time_alarm(BASE_CPU_LIMIT_S + len(text) / CHARACTERS_PER_S)
            if style == "guide":
                frames.send(Rendered(render_guide(text), "", len(text)))
            else:
                frames.send(render(text, colors=style == "colors"))


def main(descriptor: int) -> None:
    serve_forks(socket.socket(fileno=descriptor), _serve_requests)


if __name__ == "__main__":
    main(int(sys.argv[1]))
