"""The walkthroughs on the design pages follow the code."""

import re
import tempfile
from pathlib import Path

import pytest
import trio

from tests.p2p.nodes import Nodes
from tests.support.walks import PACKAGE, fetch, join, load_on_demand, modules_entered, request, walk

WALKS = {
    ("serving", "The path of a request"): request,
    ("pipeline", "The path of a token"): request,
    ("control", "The reconciliation loop"): load_on_demand,
    ("p2p", "A node that joins"): join,
    ("store", "Fetching"): fetch,
}
"""By the package and the section of its README whose numbered list is the walkthrough."""


def modules_named(package: str, title: str) -> set[str]:
    page = (PACKAGE / package / "README.md").read_text()
    section = page.split(f"\n## {title}\n")[1].split("\n#")[0]
    steps = "\n".join(re.findall(r"^\d+\. .*", section, re.MULTILINE))
    return set(re.findall(r"`pxd/([\w/]+\.py)`", steps))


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


@pytest.mark.slow
@pytest.mark.parametrize(("package", "title"), WALKS)
def test_the_code_enters_every_module_that_a_walkthrough_names(package: str, title: str) -> None:
    entered = walk(WALKS[package, title])
    if title == "A node that joins":
        entered |= trio.run(connect)
    named = modules_named(package, title)
    assert named
    assert not named - entered, f"remove these from `{title}` in pxd/{package}/README.md"
