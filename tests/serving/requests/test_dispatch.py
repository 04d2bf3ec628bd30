"""Requests among replicas, and whose fault it is when they fail; in virtual time."""

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.plans import Epoch, ModelPlan, Plan
from pxd.executors.protocol import ExecutorDied, LoadSpec, StageInfo
from pxd.pipeline import request_table
from pxd.scheduler.capabilities import Capabilities
from pxd.serving.pipeline import head as head_module
from pxd.serving.requests.find_model import find_model
from pxd.serving.requests.generation import (
    Generation,
    GenerationFailed,
    Overloaded,
    Sampling,
    UnknownModel,
)
from pxd.serving.requests.routing.choose_pipeline import rendezvous_hash
from pxd.serving.requests.routing.circuit_breaker import FAILURES_TO_OPEN, PAUSES_S
from pxd.wire import Buffer, Nack, Output, Step
from tests.scheduler.configs import with_capabilities
from tests.serving.harness import ArithmeticExecutor, ServingCluster, ServingNode
from tests.serving.prompts import ask, expected, prompt
from tests.serving.requests.replicas import replicas
from tests.serving.views import add_name, view

POISON = "@"


def found(served: ModelPlan, asked: str, *sources: tuple[str, str]) -> str:
    cluster = view("a")
    cluster.plan = Plan(Epoch(1, "a", 1), (served,))
    for known, source in sources:
        add_name(cluster, known, source=source)
    return find_model(cluster, asked)


async def test_find_model_does_not_substitute_a_similarly_named_model() -> None:
    """`tuned/mini` is not served yet, or was stopped."""
    model = ModelPlan(name="mini", source="/home/ann/mini")
    known = ("mini", "/home/ann/mini"), ("tuned/mini", "/home/ben/tuned/mini")
    assert found(model, "Mini:latest", *known) == found(model, "acme/mini", known[0]) == "mini"
    with pytest.raises(UnknownModel, match="Closest match: mini\n"):
        found(model, "acme/mini", *known)
    for asked in ("tuned/mini", "/home/ben/tuned/mini"):
        with pytest.raises(UnknownModel, match="has no files of tuned/mini"):
            found(model, asked, *known)


async def test_find_model_resolves_short_name_unless_another_model_has_it() -> None:
    repository = "mlx-community/Qwen3-8B-4bit"
    served = ModelPlan(name="Qwen3-8B-4bit", source=repository)
    assert found(served, "qwen3:8b", (served.name, repository)) == served.name
    with pytest.raises(UnknownModel):
        found(served, "qwen3:8b", ("qwen3:8b", "/ollama/qwen3"))


def steps(cluster: ServingCluster, names: str) -> list[int]:
    return [sum(each.steps for each in cluster.nodes[name].executors) for name in names]


async def settled(cluster: ServingCluster, names: str) -> None:
    """Every stage has heard that the requests before have ended."""
    await cluster.until(
        lambda: not any(each.caches for name in names for each in cluster.nodes[name].executors)
    )


async def chat(node: ServingNode, text: str, session: str = "") -> str:
    generation = Generation(max_tokens=20, sampling=Sampling(temperature=0))
    messages = prompt(text)
    async with await node.ingress.generate("sums", messages, generation, "", session) as answer:
        return "".join([delta.text async for delta in answer])


async def test_session_is_routed_to_same_replica_from_every_ingress(
    clock: MockClock,
) -> None:
    async with ServingCluster("a", "b", "c").running() as cluster:
        plan = await replicas(cluster, "a", "b")
        homes = {pipeline.id: pipeline.head for pipeline in plan.models[0].pipelines}
        for session in ("one", "two", "three", "four"):
            home = homes[rendezvous_hash(session, homes)]
            before = dict(zip("ab", steps(cluster, "ab"), strict=True))
            for name in ("a", "b", "c"):
                assert await chat(cluster.nodes[name], name, session) == expected(name, 20, 1)
            await settled(cluster, "ab")
            after = dict(zip("ab", steps(cluster, "ab"), strict=True))
            assert [name for name in "ab" if after[name] > before[name]] == [home]


class Caching(ArithmeticExecutor):
    """One whose pipeline tells that requests may begin with what others have left."""

    async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
        return with_capabilities(await super().load(spec, progress), prefix_cache=True)


async def test_conversation_turns_stay_on_one_replica_by_prefix_affinity(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The arithmetic model keeps no blocks, so the heads are told that it does not: only the
    ingress believes that there are caches."""
    get_status = head_module.pipeline_status
    capabilities = Capabilities(kv_tokens=4096)
    monkeypatch.setattr(
        head_module,
        "pipeline_status",
        lambda *arguments, **options: replace(
            get_status(*arguments, **options), capabilities=capabilities
        ),
    )
    async with ServingCluster("a", "b", "c").running() as cluster:
        for node in cluster.nodes.values():
            node.executor_type = Caching
        await replicas(cluster, "a", "b")
        node = cluster.nodes["c"]
        homes = []
        for talk in ("x", "y", "z", "w"):
            text = talk * 80
            for _ in range(3):
                before = steps(cluster, "ab")
                assert await chat(node, text) == expected(text, 20, 1)
                await settled(cluster, "ab")
                after = steps(cluster, "ab")
                homes.append([now > then for now, then in zip(after, before, strict=True)])
                text += "next" * 20
        for number in range(0, len(homes), 3):
            assert homes[number] == homes[number + 1] == homes[number + 2]
            assert sum(homes[number]) == 1


async def test_short_requests_are_balanced_evenly_across_replicas(clock: MockClock) -> None:
    async with ServingCluster("a", "b", "c").running() as cluster:
        await replicas(cluster, "a", "b", "c")
        for number in range(9):
            await ask(cluster.nodes["a"], f"q{number}")
            await settled(cluster, "abc")
        assert len(set(steps(cluster, "abc"))) == 1


async def test_overloaded_replica_spills_over_to_another_without_delay(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_table, "TOKEN_QUOTA", 4 * request_table.MIN_QUOTA_TOKENS)
    async with ServingCluster("a", "b", "c").running() as cluster:
        plan = await replicas(cluster, "a", "b")
        homes = {pipeline.id: pipeline.head for pipeline in plan.models[0].pipelines}
        home = homes.pop(rendezvous_hash("s", homes))
        [other] = homes.values()
        for node in cluster.nodes.values():
            node.gate = trio.Event()
        node = cluster.nodes["c"]

        def held(name: str) -> int:
            return cluster.nodes[name].running + cluster.nodes[name].waiting

        async with trio.open_nursery() as nursery:
            for number in range(2):
                nursery.start_soon(chat, node, f"{number}", "s")
            await cluster.until(lambda: held(home) == 2)
            for count in (1, 2):
                began = trio.current_time()
                nursery.start_soon(chat, node, f"more {count}", "s")
                await cluster.until(lambda count=count: held(other) == count)
                assert trio.current_time() - began < 0.05, "nobody waits for a retry"
            began = trio.current_time()
            with pytest.raises(Overloaded):
                await chat(node, "one too many", "s")
            assert trio.current_time() == began
            for each in cluster.nodes.values():
                each.gate.set()


@pytest.mark.slow
async def test_circuit_breaker_skips_failing_replica_until_pause_ends(clock: MockClock) -> None:
    async with ServingCluster("a", "b", "c").running() as cluster:
        await replicas(cluster, "a", "b")
        tries: list[float] = []

        async def fail(step: Step, body: Buffer) -> Nack:
            if step.rows:
                tries.append(trio.current_time())
            return Nack(
                pipeline=step.pipeline,
                session=step.session,
                step=step.step,
                code="executor-failed",
                reason="no memory",
            )

        executor = cluster.nodes["b"].executors[0]
        good, executor.step = executor.step, fail
        for number in range(20):
            text = f"question {number}"
            assert await chat(cluster.nodes["c"], text) == expected(text, 20, 1)
        assert len(tries) == FAILURES_TO_OPEN
        executor.step = good
        await trio.sleep(PAUSES_S[0])
        before = steps(cluster, "b")
        for number in range(4):
            text = f"later {number}"
            assert await chat(cluster.nodes["c"], text) == expected(text, 20, 1)
        assert steps(cluster, "b")[0] >= before[0] + 40


async def test_tokens_that_come_twice_or_late_are_dropped(clock: MockClock) -> None:
    async with ServingCluster("a", "b", "c").running() as cluster:
        await cluster.ready(cluster.publish("a", "b"))
        cluster.send_tokens_singly()
        node = cluster.nodes["c"]
        take, seen = node.ingress.dispatch.receive_output, []

        def again_and_again(peer: str, frame: Output) -> None:
            """Every frame twice, and after it all earlier ones, of lost attempts too."""
            seen.append((peer, frame))
            take(peer, frame)
            for earlier in seen:
                take(*earlier)

        node.ingress.dispatch.receive_output = again_and_again  # type: ignore[method-assign]
        generation = Generation(max_tokens=30, sampling=Sampling(temperature=0))
        async with await node.ingress.generate(None, prompt("echo"), generation) as answer:
            text, tokens = "", 0
            async for delta in answer:
                text += delta.text
                tokens += delta.tokens
                if tokens == 4:
                    cluster.nodes["b"].executors[-1].die("killed by signal 9")
        assert (text, tokens) == (expected("echo", 30, 2), 30)
        assert answer.recoveries == 1
        assert len({frame.attempt_id for _, frame in seen}) == 2


async def test_more_tokens_than_were_asked_for_are_dropped(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        await cluster.ready(cluster.publish("a"))
        node = cluster.nodes["b"]
        take = node.ingress.dispatch.receive_output

        def more(peer: str, frame: Output) -> None:
            tokens = frame.tokens + (7,) * 100 if frame.finish else frame.tokens
            take(peer, replace(frame, tokens=tokens))

        node.ingress.dispatch.receive_output = more  # type: ignore[method-assign]
        assert await ask(node, "much") == (expected("much", 20, 1), "length")


class DelayedRecords:
    """Records of stages that arrive later than anything else does."""

    def __init__(self, cluster: ServingCluster, delay: float) -> None:
        self.cluster, self.delay = cluster, delay
        self.update = cluster.update
        self.send, self.receive = trio.open_memory_channel[tuple[float, str, dict[str, object]]](99)
        cluster.update = self.take  # type: ignore[method-assign]

    def take(self, name: str, **changes: object) -> None:
        self.send.send_nowait((trio.current_time() + self.delay, name, changes))

    async def run(self) -> None:
        async for due, name, changes in self.receive:
            await trio.sleep_until(due)
            self.update(name, **changes)

    async def look_again(self) -> None:
        """Other records come all the time."""
        while True:
            await trio.sleep(0.02)
            self.cluster.on_change()


@pytest.mark.slow
async def test_executor_death_reported_twice_does_not_fail_the_request(clock: MockClock) -> None:
    """Its record comes after its NACK: meanwhile the head begins again and fails again."""
    async with ServingCluster("a", "b").running() as cluster, trio.open_nursery() as nursery:
        await cluster.ready(cluster.publish("a"))
        records = DelayedRecords(cluster, 0.5)
        nursery.start_soon(records.run)
        nursery.start_soon(records.look_again)
        victim, node = cluster.nodes["a"], cluster.nodes["b"]
        victim.pace = 1.0

        async def strike() -> None:
            await cluster.until(lambda: victim.running == 1)
            victim.executors[0].die("killed by signal 9")

        nursery.start_soon(strike)
        generation = Generation(max_tokens=20, sampling=Sampling(temperature=0))
        async with await node.ingress.generate(None, prompt("once"), generation) as answer:
            assert "".join([delta.text async for delta in answer]) == expected("once", 20, 1)
        failures = [
            frame.failure
            for *_, frame in cluster.frames
            if isinstance(frame, Output) and frame.failure
        ]
        assert [failure.code for failure in failures] == ["executor-died", "interrupted"]
        assert len(victim.executors) == 2
        nursery.cancel_scope.cancel()


class Fragile(ArithmeticExecutor):
    """Dies over every prompt that begins with `POISON`."""

    async def step(self, step: Step, body: Buffer):
        await trio.sleep(0.01)
        first = memoryview(bytes(body)).cast("i")
        offset = 0
        for row in step.rows:
            if row.position == 0 and first[offset] == ord(POISON):
                self.die("segmentation fault")
                raise ExecutorDied("segmentation fault")
            offset += row.num_tokens
        return await super().step(step, body)


@pytest.mark.slow
async def test_request_that_keeps_crashing_the_executor_fails_while_others_finish(
    clock: MockClock,
) -> None:
    """It is stopped after three executors, and whoever was beside it goes on, from wherever."""
    async with ServingCluster("a", "b", "c").running() as cluster:
        for node in cluster.nodes.values():
            node.executor_type = Fragile
        await cluster.ready(cluster.publish("a"))
        texts: dict[str, str] = {}

        async def innocent(name: str, text: str) -> None:
            texts[text] = (await ask(cluster.nodes[name], text, 60))[0]

        async def poisonous() -> None:
            with pytest.raises(GenerationFailed, match=r"^sums crashed on a .*segmentation"):
                await ask(cluster.nodes["b"], POISON, 60)

        victim = cluster.nodes["a"]
        async with trio.open_nursery() as nursery:
            for number in range(6):
                nursery.start_soon(innocent, "abc"[number % 3], f"early {number}")
            await cluster.until(lambda: victim.executors[0].steps >= 5)
            # These have no token yet when the first executor dies.
            victim.gate = trio.Event()
            for number in range(6):
                nursery.start_soon(innocent, "abc"[number % 3], f"late {number}")
            nursery.start_soon(poisonous)
            await cluster.until(lambda: victim.running + victim.waiting == 13)
            victim.gate.set()
        assert texts == {text: expected(text, 60, 1) for text in texts}
        assert len(texts) == 12
        assert (await ask(cluster.nodes["c"], "after"))[0] == expected("after", 20, 1)
        assert len(victim.executors) == 4
        assert not any(len(node.ingress.dispatch.attempts) for node in cluster.nodes.values())


async def test_queued_requests_move_to_a_new_replica(clock: MockClock) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        cluster.update("a", max_requests=1)
        await replicas(cluster, "a")
        node = cluster.nodes["a"]
        node.pace = 1.0

        async def check(text: str) -> None:
            assert await chat(node, text) == expected(text, 20, 1)

        async with trio.open_nursery() as nursery:
            for text in "wxyz":
                nursery.start_soon(check, text)
            await cluster.until(lambda: len(node.ingress.dispatch.attempts) == 4)
            await replicas(cluster, "a", "b")
        assert steps(cluster, "b")[0] >= 20
