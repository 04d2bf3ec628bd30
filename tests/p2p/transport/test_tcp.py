"""Two members on a network that loses large packets and tells nobody."""

import queue
from collections.abc import Iterator
from pathlib import Path

import pytest

from pxd import wire
from tests.p2p.remote import Remote
from tests.support.netns import lan, needs_netns

pytestmark = [pytest.mark.slow, needs_netns]


@pytest.fixture(params=[True, False], ids=["from the start", "later"])
def pair(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[list[Remote]]:
    members: list[Remote] = []
    with lan(("ann", "bob")) as machines:
        try:
            for machine in machines:
                machine.send_singly("eth0")
                if request.param:
                    machine.narrow(1300)
            members.append(Remote(machines[0], tmp_path, 1))
            members.append(Remote(machines[1], tmp_path, 2, members[0].address))
            assert members[1].call(members[0]) == "hi"
            if not request.param:
                for machine in machines:
                    machine.narrow(1300)
            yield members
        finally:
            for member in members:
                member.stop()


def test_large_calls_and_frames_survive_path_mtu_black_hole(pair: list[Remote]) -> None:
    ann, bob = pair
    text = "x" * 60_000
    assert bob.call(ann, text) == text
    arrived: queue.Queue[bytes] = queue.Queue()

    async def take(_peer: str, _frame: wire.Frame, body: wire.Buffer) -> None:
        arrived.put(bytes(body))

    ann.do(ann.network.on_frame, take)
    sent = bytes(range(256)) * 4000
    frame = wire.Filler(measurement_id=1, round=0, tensor=wire.Tensor("i32", (len(sent) // 4,)))
    bob.run(bob.network.send, ann.id, frame, sent)
    assert arrived.get(timeout=20) == sent
