"""The heartbeat that keeps weights wired, and how a worker waits for commands meanwhile."""

from unittest.mock import Mock

from pxd.executors.messages import Check, command_decoder
from pxd.machine.process.worker_socket import FrameSocket, socket_pair
from pxd.worker.heartbeat import INTERVAL_S, KEEP_ALIVE_S, Heartbeat


def test_heartbeat_runs_for_keep_alive_after_extend_and_yields_to_commands() -> None:
    now, ops = 0.0, Mock()

    def nothing_comes(seconds: float) -> bool:
        nonlocal now
        assert seconds < 1, "macOS unwires memory then"
        now += seconds
        return False

    heartbeat = Heartbeat(ops, lambda: now)
    heartbeat.run_until(nothing_comes)
    heartbeat.extend()
    heartbeat.run_until(lambda _: True)
    assert ops.to_numpy.call_count == 0
    heartbeat.run_until(nothing_comes)
    assert ops.to_numpy.call_count == KEEP_ALIVE_S / INTERVAL_S


def test_frame_socket_wait_returns_true_for_buffered_frames_and_eof() -> None:
    daemon, worker = (FrameSocket(end, command_decoder) for end in socket_pair())
    daemon.send(Check())
    daemon.send(Check())
    for _ in range(2):
        assert worker.wait(0)
        assert worker.receive()[0] == Check()
    assert not worker.wait(0)
    daemon.close()
    assert worker.wait(0)
    worker.close()
