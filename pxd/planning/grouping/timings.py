"""Defines what the speed tests of a model's pipelines have found."""

from typing import Annotated

import msgspec

from pxd.planning.groups import ranks_of
from pxd.planning.model import Chain, Seconds
from pxd.wire import CollectiveKind

MAX_TIMINGS = 16
MAX_FAILURE = 300

Layout = frozenset[frozenset[str]]
"""The devices of each stage of a pipeline. Other shares and cuts change its speed little."""


def layout_of(chain: Chain) -> Layout:
    return frozenset(frozenset(id for id, _ in ranks_of(name)) for name, _, _ in chain)


class PipelineTiming(msgspec.Struct, frozen=True):
    """The seconds per token of a single request that a pipeline had at last, or its `failure`."""

    chain: Chain
    token_s: Seconds = 0.0
    best_s: Seconds = 0.0
    """The least `token_s` that it has had."""
    links_s: Seconds = 0.0
    """The part of `token_s` that its all-reduces should have taken, by the links' times then."""
    collective: CollectiveKind = "tls"
    failure: Annotated[str, msgspec.Meta(max_length=MAX_FAILURE)] = ""
    """Why its group did not work, for people."""
    setup: Annotated[str, msgspec.Meta(max_length=16)] = ""
    """A digest of the devices and the software that it was found with."""


Timings = Annotated[tuple[PipelineTiming, ...], msgspec.Meta(max_length=MAX_TIMINGS)]
