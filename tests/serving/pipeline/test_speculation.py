"""Prompt lookup: when a head uses it, and what comes of it in a whole pipeline."""

from collections.abc import Sequence

import pytest
import trio
from trio.testing import MockClock

from pxd.wire import Step
from tests.serving.harness import (
    ArithmeticExecutor,
    FakeTokenizer,
    ServingCluster,
    next_token,
)
from tests.serving.pipeline.speculation_setup import let
from tests.serving.prompts import ask, prompt

CYCLE = [3, 1, 4, 1, 5, 9, 2, 6]
LENGTH = 120


class Repeating(ArithmeticExecutor):
    """Says the same few words for ever, whatever it is told."""

    def draw(self, values: list[float]) -> int:
        return CYCLE[len(values) % len(CYCLE)]


async def passes_of_an_answer(
    cluster: ServingCluster, names: Sequence[str], *, speculate: str, delay: float
) -> int:
    """Ask twice; returns in how many passes the second answer came."""
    for node in cluster.nodes.values():
        node.executor_type = Repeating
        let(node, speculate)
        node.delay, node.pace = delay, 0.001
    await cluster.ready(cluster.publish(*names))
    head, text = cluster.nodes[names[0]], "hello"
    for _ in range(2):
        before = sum(bool(frame.rows) for _, to, frame in cluster.frames if _is_step(frame, to))
        first = len(text)
        answer = "".join(f"[{CYCLE[(first + i) % len(CYCLE)]}]" for i in range(LENGTH))
        assert await ask(head, text, LENGTH) == (answer, "length")
        await trio.sleep(10)
    after = sum(bool(frame.rows) for _, to, frame in cluster.frames if _is_step(frame, to))
    return after - before


def _is_step(frame: object, to: str) -> bool:
    return isinstance(frame, Step) and to == "b"


async def test_speculation_reduces_pipeline_passes_over_slow_links(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        passes = await passes_of_an_answer(cluster, "ab", speculate="on", delay=0.05)
    assert passes < LENGTH / 4


@pytest.mark.slow
async def test_with_speculation_off_nothing_is_proposed(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        passes = await passes_of_an_answer(cluster, "ab", speculate="off", delay=0.05)
    assert passes >= LENGTH


@pytest.mark.slow
async def test_one_stage_without_rollback_disables_speculation(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        cluster.nodes["b"].can_rollback = False
        passes = await passes_of_an_answer(cluster, "ab", speculate="on", delay=0.05)
    assert passes >= LENGTH


class Stumbling(ArithmeticExecutor):
    """Says something else now and then, which depends on all that was said before."""

    def draw(self, values: list[float]) -> int:
        total = super().draw(values)
        return total if total % 7 == 0 else CYCLE[len(values) % len(CYCLE)]


@pytest.mark.slow
async def test_rejected_draft_tokens_change_no_output(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        for node in cluster.nodes.values():
            node.executor_type, node.delay = Stumbling, 0.01
            let(node, "on")
        await cluster.ready(cluster.publish("a", "b"))
        known = FakeTokenizer().encode_chat(prompt("hello"))
        for _ in range(300):
            total = next_token(known, 2)
            known.append(total if total % 7 == 0 else CYCLE[len(known) % len(CYCLE)])
        said = FakeTokenizer().add(known[5:])
        assert await ask(cluster.nodes["b"], "hello", 300) == (said, "length")
        steps = [frame for _, to, frame in cluster.frames if _is_step(frame, to)]
        assert sum(frame.rows[0].num_samples > 1 for frame in steps if frame.rows) > 20
        # Of which many were right.
        assert sum(bool(frame.rows) for frame in steps) < 200


class Ending(ArithmeticExecutor):
    def draw(self, values: list[float]) -> int:
        return 50 if len(values) == 75 else CYCLE[len(values) % len(CYCLE)]


async def test_stop_string_starting_in_accepted_draft_tokens_ends_output(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        for node in cluster.nodes.values():
            node.executor_type, node.delay = Ending, 0.01
            let(node, "on")
        await cluster.ready(cluster.publish("a", "b"))
        said = FakeTokenizer().add([CYCLE[place % len(CYCLE)] for place in range(5, 73)])
        answer = await ask(cluster.nodes["a"], "hello", LENGTH, stop=("[1][4][50]",))
        assert answer == (said, "stop")
        steps = [frame for _, to, frame in cluster.frames if _is_step(frame, to)]
        assert sum(bool(frame.rows) for frame in steps) < 40
