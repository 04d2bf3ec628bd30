"""Forks disposable workers for tasks that untrusted text can make arbitrarily expensive.

A fork server loads what the work needs once. Its workers share that memory and start within
milliseconds, so one that exceeds its limits can simply be killed. The client sends the server one
end of a socket, and gets back the process id of the worker that reads from it.

`ForkServer` is the client's side. The server's module calls `serve_forks`.
"""

import gc
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from contextlib import suppress

from pxd.machine.process.worker_socket import limit_cpu_time

PID = struct.Struct(">I")
TIMEOUT_S = 25.0
"""The wall-clock timeout for a server or a worker; less than an executor's watchdog."""


def serve_forks(connection: socket.socket, work: Callable[[socket.socket], None]) -> None:
    """Run `work` in a new process for each socket that arrives, until `connection` is closed."""
    # Ctrl-C reaches the whole terminal group, but only the daemon decides what to do.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # The system then reaps the workers.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    # Lift any limit on CPU time, since the server runs indefinitely.
    limit_cpu_time(None)
    # A collection in a worker would copy every page that holds an object.
    gc.freeze()
    with suppress(ConnectionError):
        while True:
            _, descriptors, _, _ = socket.recv_fds(connection, bufsize=1, maxfds=1)
            if not descriptors:
                break
            with socket.socket(fileno=descriptors[0]) as theirs:
                pid = os.fork()
                if pid == 0:
                    # This is the worker. `_run_worker` exits the process, and never returns.
                    os.close(connection.detach())
                    _run_worker(work, theirs)
            connection.sendall(PID.pack(pid))


def _run_worker(work: Callable[[socket.socket], None], connection: socket.socket) -> None:
    try:
        with suppress(EOFError, ConnectionError):
            work(connection)
    except Exception:  # noqa: BLE001 - the client sees that the worker has ended
        traceback.print_exc()
    finally:
        os._exit(0)


def set_cpu_time_alarm(seconds: float) -> None:
    """Have the system end this process after `seconds` more of processor time, whatever it runs."""
    signal.setitimer(signal.ITIMER_PROF, seconds)


class ForkServer:
    """Runs `python -m module FD` for as long as this object lives. All methods block."""

    def __init__(self, module: str) -> None:
        """Start the server process. Raises `OSError`."""
        # Imported here, because it pulls in trio, which would add 7 MiB to each server.
        from pxd.machine.process.child_process import worker_environment

        self.connection, theirs = socket.socketpair()
        self.connection.settimeout(TIMEOUT_S)
        with theirs:
            self._process = subprocess.Popen(
                # -P keeps the working directory out of the module search path.
                [sys.executable, "-P", "-m", module, str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                env=worker_environment(),
            )
        self._kill_server = weakref.finalize(self, _kill_server, self._process, self.connection)
        """Kills the server: when called, when this object is collected, or at exit."""
        self._fork_lock = threading.Lock()
        """Held from a request to its reply, so that threads do not read each other's replies."""

    @property
    def has_exited(self) -> bool:
        return self._process.poll() is not None

    def fork(self) -> socket.socket:
        """Fork a worker and return its socket. Closing that ends the worker. Raises `OSError`."""
        ours, theirs = socket.socketpair()
        ours.settimeout(TIMEOUT_S)
        # macOS loses a socket that is closed before it has been received.
        with theirs, self._fork_lock:
            try:
                # A descriptor must travel with at least one byte, whose value does not matter.
                socket.send_fds(self.connection, [b"f"], [theirs.fileno()])
                if not self.connection.recv(PID.size):
                    raise ConnectionError("the fork server has ended")
            except OSError:
                ours.close()
                self._kill_server()
                raise
        return ours


def _kill_server(process: "subprocess.Popen[bytes]", connection: socket.socket) -> None:
    connection.close()
    process.kill()
    process.wait()
