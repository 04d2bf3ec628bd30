"""Walks through pxd, and the modules that each of them enters.

Run `python -m tests.support.walks` to see them.
"""

import contextlib
import gc
import inspect
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from types import FrameType

import httpx
import pytest
import trio

import pxd
from pxd.api.app import create_app
from tests.api.fakes import FakeDaemon
from tests.control.household import Household
from tests.p2p.gossip_nodes import settle, start
from tests.serving.conftest import inline_clock
from tests.serving.harness import ServingCluster
from tests.store.home import HALVES, open_home
from tests.support.memory_network import MemoryHub

PACKAGE = Path(pxd.__file__).parent


@contextlib.contextmanager
def modules_entered() -> Iterator[set[str]]:
    """Collect the modules of pxd, as `serving/pipeline/head.py`, whose functions are called in this
    thread. Importing a module does not count. Neither does making an error, since chance decides
    whether two nodes meet before both can answer."""
    files: set[str] = set()
    entered: set[str] = set()

    def called(frame: FrameType, event: str, _: object) -> None:
        runs = event == "call" and frame.f_code.co_flags & inspect.CO_OPTIMIZED
        if runs and not isinstance(frame.f_locals.get("self"), Exception):
            files.add(frame.f_code.co_filename)

    # Finalizers of what earlier tests have left are no part of the walk.
    gc.collect()
    sys.setprofile(called)
    try:
        yield entered
    finally:
        sys.setprofile(None)
        paths = (Path(file) for file in files)
        entered |= {str(p.relative_to(PACKAGE)) for p in paths if p.is_relative_to(PACKAGE)}


async def request() -> set[str]:
    """A chat request at one of three nodes that share a model."""
    async with ServingCluster("anna", "ben", "carl").running() as cluster:
        await cluster.ready(cluster.publish("anna", "ben", "carl"))
        daemon = FakeDaemon()
        daemon.ingress = cluster.nodes["ben"].ingress  # type: ignore[assignment]
        transport = httpx.ASGITransport(create_app(daemon))
        body = {"model": "sums", "messages": [{"role": "user", "content": "hello"}]}
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            with modules_entered() as entered:
                answer = await client.post("/v1/chat/completions", json=body)
        assert answer.json()["choices"][0]["message"]["content"]
    return entered


async def load_on_demand() -> set[str]:
    """A request for a model on disk, for which another one has to be unloaded."""
    async with Household().running() as house:
        await house.request("red")
        with modules_entered() as entered:
            await house.request("green")
        assert house.loaded() == {"green"}
    return entered


async def join() -> set[str]:
    """A node that comes to two others, until all three know each other."""
    hub = MemoryHub()
    async with trio.open_nursery() as nursery:
        nodes = await start(nursery, hub, "anna", "ben")
        await settle(*nodes)
        with modules_entered() as entered:
            nodes += await start(nursery, hub, "carl")
            await settle(*nodes)
        nursery.cancel_scope.cancel()
    return entered


async def fetch() -> set[str]:
    """A model from the hub that is pinned on two nodes."""
    with tempfile.TemporaryDirectory() as root:
        async with open_home(Path(root)) as home:
            home.upload()
            with modules_entered() as entered:
                await home.pin(HALVES)
    return entered


WALKS = (request, load_on_demand, join, fetch)


def walk(each: Callable[[], Awaitable[set[str]]]) -> set[str]:
    """Take one of `WALKS` in virtual time, and return the modules that it entered."""
    with pytest.MonkeyPatch.context() as patch:
        return trio.run(each, clock=inline_clock(patch))


if __name__ == "__main__":
    for each in WALKS:
        entered = walk(each)
        print(f"{each.__name__}: {len(entered)} modules", *sorted(entered), sep="\n  ")
