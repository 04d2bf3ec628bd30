"""A request that is not done in time ends with the reason, wherever it is."""

import errno
import json
import os

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.causes import Cause
from pxd.executors.step_errors import DiskFull
from pxd.pipeline.submission import Submission
from pxd.serving.pipeline.head import Head
from pxd.serving.requests.generation import DeadlineExceeded, Generation, NotReady, Sampling
from pxd.wire import Output
from tests.serving.harness import ServingCluster
from tests.serving.prompts import ask, expected, prompt
from tests.serving.requests.http_harness import BOTH, serving

pytestmark = pytest.mark.slow


@BOTH
async def test_deadline_before_first_token_returns_504(stream: bool) -> None:
    async with serving("abc") as client:
        client.node.gate = trio.Event()
        response = await client.ask(stream=stream, timeout=1)
        assert response.status_code == 504
        assert response.headers["x-should-retry"] == "false"
        error = response.json()["error"]
        assert (error["type"], error["code"]) == ("server_error", "deadline_exceeded")
        assert "not finish within 1 s" in error["message"]
        assert "it timed out while running" in error["message"]
        assert client.node.running == 0
        client.node.gate.set()
        assert (await client.answer(stream=stream)).text == "abc"


async def test_deadline_mid_stream_ends_with_error_event() -> None:
    async with serving("one two three", hangs_at=4) as client:
        response = await client.ask(stream=True, timeout=2)
    assert response.status_code == 200
    *pieces, error = [
        json.loads(event.removeprefix("data: "))
        for event in response.text.removesuffix("\n\n").split("\n\n")
    ]
    assert "one two three".startswith(
        "".join(piece["choices"][0]["delta"]["content"] for piece in pieces)
    )
    assert all(piece["choices"][0]["finish_reason"] is None for piece in pieces)
    assert error["error"]["code"] == "deadline_exceeded"
    assert "with 4 tokens generated" in error["error"]["message"]


async def test_non_streaming_deadline_returns_504_instead_of_partial_output() -> None:
    async with serving("one two three", hangs_at=4) as client:
        response = await client.ask(timeout=2)
    assert response.status_code == 504
    assert "with 4 tokens generated" in response.json()["error"]["message"]


@pytest.fixture
def submissions(monkeypatch: pytest.MonkeyPatch) -> list[Submission]:
    """All that any head is given."""
    seen: list[Submission] = []
    submit = Head.submit

    def record(self: Head, peer: str, submission: Submission):
        seen.append(submission)
        return submit(self, peer, submission)

    monkeypatch.setattr(Head, "submit", record)
    return seen


async def test_submission_carries_priority_timeout_and_anonymized_client(
    submissions: list[Submission],
) -> None:
    async with serving("abc") as client:
        for user in ("anna", "ben", "anna"):
            await client.ask(priority=-3, timeout=30, user=user)
        await client.ask()
    assert [submission.priority for submission in submissions] == [-3, -3, -3, 0]
    anna, ben, again, nobody = [submission.client for submission in submissions]
    assert anna == again
    assert len({anna, ben, nobody}) == 3
    assert not any("anna" in client for client in (anna, ben, nobody))
    assert all(0 < submission.timeout <= 30 for submission in submissions[:3])
    assert 30 < submissions[3].timeout <= 86400


async def test_queued_request_times_out_and_leaves_the_queue(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        await cluster.ready(cluster.publish("b"))
        node, head = cluster.nodes["a"], cluster.nodes["b"]
        head.gate = trio.Event()
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(ask, node, f"first {number}" * 50, 20)
            await cluster.until(lambda: head.running + head.waiting == 20)
            waiting = head.waiting
            assert waiting > 0
            with pytest.raises(DeadlineExceeded, match=r"within 5 s.*queued"):
                await ask(node, "second" * 50, 20, timeout=5)
            assert head.waiting == waiting
            head.gate.set()


async def test_resubmitted_request_gets_only_the_remaining_timeout(
    clock: MockClock, submissions: list[Submission]
) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        await cluster.ready(cluster.publish("b"))
        executor = cluster.nodes["b"].executors[0]
        cluster.nodes["b"].pace = 1.0
        generation = Generation(max_tokens=20, sampling=Sampling(temperature=0), timeout=100)
        node = cluster.nodes["a"]
        async with await node.ingress.generate(None, prompt("x"), generation) as answer:
            text = ""
            async for delta in answer:
                text += delta.text
                if text.count("[") == 10 and answer.recoveries == 0:
                    executor.die("killed by signal 9")
        assert text == expected("x", 20, 1)
        first, second = submissions
        assert first.timeout == 100
        assert second.timeout < 91


async def test_deadline_expires_while_waiting_for_offline_node(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        await cluster.ready(cluster.publish("b"))
        cluster.nodes["b"].pace = 1.0
        began = trio.current_time()
        generation = Generation(max_tokens=500, sampling=Sampling(temperature=0), timeout=30)
        async with await cluster.nodes["a"].ingress.generate(
            None, prompt("x"), generation
        ) as answer:
            deltas = aiter(answer)
            await anext(deltas)
            await cluster.kill("b")
            with pytest.raises(DeadlineExceeded, match=r"timed out: .*b is offline"):
                await anext(deltas)
        assert trio.current_time() - began <= 30 + 1


async def test_ingress_enforces_deadline_when_head_sends_no_output(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        await cluster.ready(cluster.publish("b"))
        node = cluster.nodes["a"]
        node.ingress.dispatch.receive_output = lambda peer, frame: None  # type: ignore[method-assign]
        began = trio.current_time()
        with pytest.raises(DeadlineExceeded, match="sent nothing"):
            await ask(node, "x", 400, timeout=10)
        assert 10 <= trio.current_time() - began < 12
        await cluster.until(lambda: cluster.nodes["b"].running == 0)


async def test_max_timeout_caps_missing_or_larger_request_timeout(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with ServingCluster("a").running() as cluster:
        await cluster.ready(cluster.publish("a"))
        node = cluster.nodes["a"]
        monkeypatch.setattr("pxd.serving.requests.ingress.MAX_TIMEOUT_S", 7.0)
        node.gate = trio.Event()
        for timeout in (None, 100.0):
            with pytest.raises(DeadlineExceeded, match="within 7 s"):
                await ask(node, "x", 400, timeout=timeout)


async def test_slow_reader_gets_full_output_generated_before_deadline(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster:
        await cluster.ready(cluster.publish("a"))
        generation = Generation(max_tokens=20, sampling=Sampling(temperature=0), timeout=10)
        async with await cluster.nodes["a"].ingress.generate(
            None, prompt("x"), generation
        ) as answer:
            text = ""
            async for delta in answer:
                await trio.sleep(5)
                text += delta.text
        assert text == expected("x", 20, 1)
        assert answer.recoveries == 0


async def test_failed_pipeline_raises_deadline_exceeded_then_later_not_ready(
    clock: MockClock,
) -> None:
    """One that was ready a moment ago is waited for, but not beyond the deadline."""
    async with ServingCluster("a").running() as cluster:
        await cluster.ready(cluster.publish("a"))
        node = cluster.nodes["a"]
        node.refuse_load, node.load_error = os.strerror(errno.ENOSPC), DiskFull
        node.executors[-1].die("killed by signal 9")
        await cluster.until(lambda: cluster.members["a"].record.stages[0].state != "ready")
        with pytest.raises(DeadlineExceeded, match=r"(not finish within|timed out).*"):
            await ask(node, "x", timeout=10)
        await trio.sleep(300)
        with pytest.raises(NotReady, match=node.refuse_load):
            await ask(node, "x", timeout=10)


async def test_request_with_timeout_waits_for_a_pipeline_to_become_ready(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster, trio.open_nursery() as nursery:
        node = cluster.nodes["b"]
        with pytest.raises(NotReady, match="no plan yet"):
            await ask(node, "x")
        with pytest.raises(DeadlineExceeded, match=r"timed out: .*no plan yet"):
            await ask(node, "x", timeout=3)
        answers: list[str] = []

        async def wait() -> None:
            answers.append((await ask(node, "x", timeout=100))[0])

        nursery.start_soon(wait)
        await trio.sleep(50)
        plan = cluster.make_plan("a")
        nowhere = replace(
            plan.models[0],
            pipelines=(),
            state="waiting",
            cause=Cause("no-memory", detail="too little memory"),
        )
        for each in cluster.nodes.values():
            each.take(replace(plan, models=(nowhere,)))
        nursery.start_soon(wait)
        with pytest.raises(
            DeadlineExceeded,
            match=r"(not finish within|timed out).*.*too little memory",
        ):
            await ask(node, "x", timeout=20)
        assert answers == []
        await cluster.ready(cluster.publish("a"))
        await cluster.until(lambda: len(answers) == 2)
        assert set(answers) == {expected("x", 20, 1)}


async def test_failed_model_raises_not_ready_immediately_despite_timeout(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster:
        node = cluster.nodes["a"]
        plan = cluster.make_plan("a")
        failed = replace(
            plan.models[0],
            pipelines=(),
            state="failed",
            cause=Cause("bad-plan", detail="it is broken"),
        )
        node.take(replace(plan, models=(failed,)))
        with trio.fail_after(0.1), pytest.raises(NotReady, match="it is broken"):
            await ask(node, "x", timeout=100)


async def test_thousand_simultaneous_timeouts_are_all_reported(clock: MockClock) -> None:
    async with ServingCluster("a").running() as cluster:
        await cluster.ready(cluster.publish("a"))
        node = cluster.nodes["a"]
        node.gate = trio.Event()
        over = 0

        async def one(number: int) -> None:
            nonlocal over
            with pytest.raises(DeadlineExceeded, match="it timed out while"):
                await ask(node, f"{number}", 400, timeout=50)
            over += 1

        async with trio.open_nursery() as nursery:
            for number in range(1000):
                nursery.start_soon(one, number)
        assert over == 1000
        assert node.running + node.waiting == 0
        failures = [f for _, _, f in cluster.frames if isinstance(f, Output) and f.failure]
        assert len(failures) == 1000
