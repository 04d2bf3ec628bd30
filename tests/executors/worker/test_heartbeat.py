"""The heartbeat that keeps weights wired, and how a worker waits for commands meanwhile."""

from unittest.mock import Mock

from pxd.executors.worker.heartbeat import INTERVAL_S, KEEP_ALIVE_S, Heartbeat
from pxd.executors.worker.messages import Check, command_decoder
from pxd.machine.process.worker_socket import FrameSocket, socket_pair


def test_it_beats_only_for_a_while_after_a_step_and_never_before_a_command() -> None:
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


def test_a_command_that_was_read_ahead_ends_the_wait() -> None:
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
