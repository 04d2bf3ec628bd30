"""Two ranks in threads. tests/serving/pipeline/test_group_ranks.py has them in processes."""

from collections.abc import Iterator

import numpy as np
import pytest

from pxd.executors.protocol import LoadSpec, StepRejected
from pxd.executors.tensor_parallel.collective import GroupBroken
from pxd.executors.tensor_parallel.rank_messages import Discard, StepEmbeddings, receive_message
from pxd.executors.tensor_parallel.shard_engine import ShardEngine
from pxd.executors.tensor_parallel.socket_collective import SocketCollective
from pxd.models import DEMO_DIRECTORY
from pxd.wire import (
    ImageSpan,
    LinkSpec,
    NewBlocks,
    NewRequest,
    Row,
    SamplingParams,
    Shard,
    Step,
    Tensor,
    encode,
)
from tests.executors.tensor_parallel.loopback_group import group, on_all
from tests.executors.toy.group_worker import load_shard

Ranks = tuple[list[ShardEngine], list[SocketCollective]]
TOKENS = np.array([5, 6], "<i4").tobytes()


@pytest.fixture
def ranks() -> Iterator[Ranks]:
    with group("aa") as links:
        engines = [ShardEngine(load_shard) for _ in links]
        for engine, link in zip(engines, links, strict=True):
            spec = LoadSpec(
                path=str(DEMO_DIRECTORY), start=0, end=1, shard=Shard(link.rank, (1, 1))
            )
            engine.load(spec, lambda _: None)
            engine.join(link, LinkSpec(link.rank, b"", b"", ()), "tls")
        yield engines, links


def prompt(request: int, block: int, *images: ImageSpan, releases: tuple[int, ...] = ()) -> Step:
    return Step(
        pipeline="p",
        session=1,
        step=request,
        rows=(Row(request, 0, 2, 0),),
        tensor=Tensor("i32", (2,)),
        new_requests=(NewRequest(request, SamplingParams(), images=images),),
        new_blocks=(NewBlocks(request, (block,)),),
        releases=releases,
    )


def run(ranks: Ranks, step: Step) -> object:
    (first, other), links = ranks

    def one(link: SocketCollective) -> object:
        return other.follow(*receive_message(link)) if link.rank else first.lead(link, step, TOKENS)

    led, followed = on_all(links, one)
    followed.result()
    return led.result()


def test_rejected_steps_and_health_checks_leave_the_ranks_in_step(ranks: Ranks) -> None:
    engines, _ = ranks
    wanted = run(ranks, prompt(1, 0))
    with pytest.raises(StepRejected, match="no block 999"):
        run(ranks, prompt(2, 999, releases=(1,)))
    assert [engine.memory().requests for engine in engines] == [0, 0]
    assert engines[1].probe()
    assert run(ranks, prompt(2, 1)) == wanted


WITH_IMAGE = encode(prompt(1, 0, ImageSpan(0, 1, bytes(32))), 8) + TOKENS


@pytest.mark.parametrize(
    "messages",
    [
        [b""],
        [b"\xff" * 64],
        [encode(prompt(1, 0), 8)],
        [encode(prompt(1, 999), 8) + TOKENS],
        [encode(Discard())],
        [WITH_IMAGE, encode(Discard())],
        [WITH_IMAGE, encode(StepEmbeddings(Tensor("f32", (1, 2, 1))), 8) + TOKENS],
        [WITH_IMAGE, encode(StepEmbeddings(Tensor("f32", (1, 1, 2))), 8) + TOKENS],
    ],
    ids=lambda _: "",
)
def test_a_bad_message_only_breaks_the_group(ranks: Ranks, messages: list[bytes]) -> None:
    (_, other), links = ranks
    for message in messages:
        links[0].send(message)
    with pytest.raises(GroupBroken, match=r"rank 0 (sent|is out|did not)|no block|ValueError"):
        other.follow(*receive_message(links[1]))
    other.leave()
    assert other.memory().requests == 0
