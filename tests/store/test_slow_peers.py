"""The hub sends what a peer has only if it is much faster."""

import pytest
import trio
from trio.testing import MockClock

from pxd.store.core.chunks import CHUNK_BYTES
from tests.store.home import LAYER_BYTES, LAYERS, Home


@pytest.mark.slow
@pytest.mark.parametrize(
    ("chunk_s", "is_hub_down", "uses_hub"),
    [
        pytest.param(0.001, False, False, id="fast-peer"),
        pytest.param(8, False, True, id="slow-peer"),
        pytest.param(8, True, False, id="slow-peer-hub-down"),
    ],
)
async def test_download_switches_from_slow_peer_to_hub_if_hub_is_up(
    clock: MockClock,
    home: Home,
    monkeypatch: pytest.MonkeyPatch,
    chunk_s: float,
    is_hub_down: bool,
    uses_hub: bool,
) -> None:
    home.upload()
    await home.anna.pull()
    receiver = home.ben.store.sources.receiver
    read = receiver.read

    async def read_slowly(peer: str, sha256: str, offset: int, size: int, **more: bool) -> object:
        home.hub.fails_after = 0 if is_hub_down else None
        await trio.sleep(size // CHUNK_BYTES * chunk_s)
        return await read(peer, sha256, offset, size, **more)

    monkeypatch.setattr(receiver, "read", read_slowly)
    home.place({"ben": (0, LAYERS)})
    await home.ben.load()
    assert (home.ben.received < LAYERS * LAYER_BYTES) == uses_hub
