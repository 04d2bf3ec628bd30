"""The walkthroughs in `pxd/README.md` follow the code."""

import re
import tempfile
from pathlib import Path

import pytest
import trio

from tests.p2p.nodes import Nodes
from tests.support.walks import PACKAGE, fetch, join, load_on_demand, modules_entered, request, walk

PAGE = PACKAGE / "README.md"
WALKS = {
    "A chat request": request,
    "A model loaded on demand": load_on_demand,
    "A node that joins": join,
    "A model that is downloaded": fetch,
}


def modules_named(title: str) -> set[str]:
    text = PAGE.read_text().split(f"\n### {title}\n")[1].split("\n### ")[0]
    return set(re.findall(r"`pxd/([\w/]+\.py)`", text))


async def connect() -> set[str]:
    """Two nodes with real connections, the second of which has the address of the first."""
    with tempfile.TemporaryDirectory() as root:
        async with trio.open_nursery() as nursery:
            nodes = Nodes(nursery, Path(root))
            member = await nodes.start()
            with modules_entered() as entered:
                await nodes.start(member)
            nursery.cancel_scope.cancel()
    return entered


@pytest.mark.parametrize("title", WALKS)
def test_the_code_enters_every_module_that_a_walkthrough_names(title: str) -> None:
    entered = walk(WALKS[title])
    if title == "A node that joins":
        entered |= trio.run(connect)
    named = modules_named(title)
    assert named
    assert not named - entered, f"remove these from `{title}` in pxd/README.md"
