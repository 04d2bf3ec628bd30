"""A link whose data port was silent once gets its direct channel back."""

import pytest
import trio

from pxd.p2p.data_channel import channels, send_queue
from pxd.wire import Cancel
from tests.p2p.nodes import Nodes


@pytest.mark.slow
async def test_an_idle_link_tries_the_data_port_again(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(send_queue, "IDLE_AFTER_S", 0.0)
    receiver = await nodes.start()
    sender = await nodes.start(receiver)
    arrived, arrivals = trio.open_memory_channel(2)
    receiver.on_frame(lambda _peer, frame, _body: arrived.send(frame))

    async def is_sent_directly(request: str) -> bool:
        await sender.send(receiver.peer_id, Cancel(attempt_id=request))
        assert (await arrivals.receive()).attempt_id == request
        streams = sender._sessions.get(receiver.peer_id).streams
        return not any(isinstance(stream, send_queue.Libp2pFrames) for stream in streams)

    with monkeypatch.context() as gap:
        gap.setattr(channels.DataChannels, "_connect", lambda *_: trio.sleep_forever())
        assert not await is_sent_directly("first")
    assert await is_sent_directly("second")
