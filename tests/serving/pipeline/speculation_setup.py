"""Sets up speculative decoding in a test cluster."""

from msgspec.structs import replace

from tests.serving.harness import (
    ServingNode,
)


def let(node: ServingNode, speculate: str) -> None:
    """Set the node's option."""
    node.stages.settings = replace(node.stages.settings, speculate=speculate)
