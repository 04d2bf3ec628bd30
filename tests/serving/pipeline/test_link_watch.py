import select
import socket
from contextlib import suppress

from pxd.serving.pipeline.link_watch import enable_keepalive_probes, is_connection_broken


def test_a_rank_that_does_not_read_is_not_cut_off_but_one_that_is_gone_is() -> None:
    """`scripts/check kills --only rank-link` tries a cut that drops packets."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as own,
        server.accept()[0] as other,
    ):
        enable_keepalive_probes(own)
        other.sendall(b"for the executor")
        with suppress(BlockingIOError):
            while own.send(bytes(1 << 16), socket.MSG_DONTWAIT):
                pass
        assert not is_connection_broken(own)
        assert own.recv(3) == b"for"
        other.close()
        poller = select.poll()
        poller.register(own, select.POLLHUP)
        assert poller.poll(30_000)
        assert is_connection_broken(own)
