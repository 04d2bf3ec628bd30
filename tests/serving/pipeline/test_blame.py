"""Random histories of bad prompts and bad machines, on real schedulers, stages and ingresses."""

import random
from array import array
from itertools import pairwise

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.executors.protocol import ExecutorDied
from pxd.pipeline.submission import MAX_ENGINE_FAILURES
from pxd.scheduler.isolation import HEAD_START_S
from pxd.serving.requests.generation import EngineFailed, Generation, RequestError, Sampling, Tenant
from pxd.stages.failure_history import MAX_FAILURES
from tests.serving.harness import ServingCluster, ServingNode
from tests.serving.pipeline.frail_executor import Frail, nack
from tests.serving.prompts import NAMES, ask, expected, prompt
from tests.support.markers import extended_except

pytestmark = pytest.mark.slow

POISON = "!!!!"
LOAD_S, STEP_S = 8.0, 0.05
TROUBLES = ["crash", "kill", "hang", "not-finite", "executor-failed", "breaks-device"]


class Poisoned(Frail):
    """Fails as `trouble` says when a poisoned request passes `position`. On a machine that
    `is_bad`, every request is poisoned."""

    trouble, position, is_bad = "", 0, False

    async def load(self, spec, progress):
        await trio.sleep(LOAD_S)
        self.poisoned = set()
        self.poison = [ord("!") + self.node.cluster.order.index(self.node.peer_id)] * len(POISON)
        return await super().load(spec, progress)

    def code_for(self, step):
        return "executor-failed" if self.fault and step.rows else None

    def check(self, take):
        """Wait for the steps that are queued, as a real engine does."""
        self.submit(None, b"", lambda _: super(Poisoned, self).check(take))

    async def step(self, step, body):
        if step is None:
            return None
        values = array("i" if step.tensor.dtype == "i32" else "f", bytes(body))
        culprits = []
        start = 0
        for row in step.rows:
            key = step.session, row.request_id
            if self.is_bad or list(values[start : start + len(POISON)]) == self.poison:
                self.poisoned.add(key)
            if key in self.poisoned and row.position + row.num_tokens > self.position:
                culprits.append(row.request_id)
            start += row.num_tokens
        await trio.sleep(STEP_S * bool(step.rows))
        if not culprits:
            if step.rows:
                self.watchdog.record(start, STEP_S)
            return await super().step(step, body)
        return await self.fail(step, culprits)

    async def fail(self, step, culprits):
        if self.trouble in ("crash", "kill", "hang"):
            self.hung, self.was_killed = self.trouble == "hang", self.trouble == "kill"
            num_tokens = sum(row.num_tokens for row in step.rows)
            await trio.sleep(self.watchdog.timeout_s(num_tokens) * self.hung)
            self.die(self.trouble)
            raise ExecutorDied(self.trouble)
        await self.release((*step.releases, *(row.request_id for row in step.rows)))
        if self.trouble == "not-finite":
            refusal = nack(step, "not-finite", "NaN")
            return replace(refusal, request_ids=tuple(culprits))
        self.fault = "CUDA error" if self.trouble == "breaks-device" else ""
        return nack(step, "executor-failed", "why")


@pytest.fixture(autouse=True)
def _run_ahead_of_slow_steps_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pxd.scheduler.run_ahead.MIN_GAIN", 0)


async def start(cluster: ServingCluster, rng: random.Random, trouble: str) -> ServingNode:
    """Load a pipeline of random length, and return the node whose engine will fail."""
    cluster.order = NAMES[: rng.randint(1, 3)]
    victim = cluster.nodes[rng.choice(cluster.order)]
    options = {"trouble": trouble, "position": rng.choice([0, 30, 45])}
    victim.executor_type = type("Faulty", (Poisoned,), options)
    for node in cluster.nodes.values():
        node.can_rollback = False  # The answers repeat themselves, so drafts would shorten them.
        node.delay = rng.choice([0, 0.01, 0.05])
        node.is_gpu = True
    await cluster.ready(cluster.publish(*cluster.order))
    await ask(victim, "a first request")
    await trio.sleep(HEAD_START_S)
    return victim


async def answer_innocently(node: ServingNode, text: str, count: int, pauses: list[float]) -> None:
    generation = Generation(max_tokens=count, sampling=Sampling(temperature=0))
    times, pieces = [trio.current_time()], []
    stream = await node.ingress.generate("sums", prompt(text), generation, tenant=Tenant(text[-1]))
    async with stream:
        async for delta in stream:
            times.append(trio.current_time())
            pieces.append(delta.text)
    assert "".join(pieces) == expected(text, count, len(node.cluster.order))
    pauses.append(max(later - earlier for earlier, later in pairwise(times)))


@pytest.mark.parametrize("trouble", TROUBLES)
@pytest.mark.parametrize("seed", extended_except(range(6), 0))
async def test_bad_prompt_fails_alone_and_pauses_others_only_for_the_reloads(
    clock: MockClock, seed: int, trouble: str
) -> None:
    rng = random.Random(f"{seed} {trouble}")
    async with ServingCluster(*NAMES).running() as cluster:
        victim = await start(cluster, rng, trouble)
        nodes = list(cluster.nodes.values())
        pauses = []
        num_abandoned = 0
        async with trio.open_nursery() as nursery:
            for number in range(rng.randint(1, 3)):
                for user in range(rng.randint(1, 5)):
                    text, count = f"question {number} of {user}", rng.choice([3, 40, 150])
                    nursery.start_soon(answer_innocently, rng.choice(nodes), text, count, pauses)
                    await trio.sleep(rng.choice([0, 0, 0.3]))
                with trio.move_on_after(rng.choice([1, LOAD_S + 2, 1e4, 1e4])) as patience:
                    with pytest.raises(EngineFailed, match=f"on {victim.peer_id} "):
                        await ask(rng.choice(nodes), POISON + "x" * 36, 20, ignore_eos=True)
                num_abandoned += patience.cancelled_caught
                assert not victim.view.record.quarantined
        assert victim.stages.failures.history_of(victim.view.plan.models[0]).blame is None
        if trouble in ("not-finite", "executor-failed"):
            assert (len(victim.executors), max(pauses) < 3) == (1, True)
        else:
            # Requests run between the attempts, once those have shown which prompt is the bad one.
            outage_s = LOAD_S + 30 * (trouble == "hang") + 1
            assert max(pauses) < (2 + num_abandoned) * outage_s + HEAD_START_S


@pytest.mark.parametrize("trouble", TROUBLES)
@pytest.mark.parametrize("seed", extended_except(range(3), 0))
async def test_machine_on_which_every_request_fails_is_quarantined(
    clock: MockClock, seed: int, trouble: str
) -> None:
    rng = random.Random(f"{seed} {trouble}")
    async with ServingCluster(*NAMES).running() as cluster:
        victim = await start(cluster, rng, trouble)
        victim.executor_type.is_bad = True
        node = rng.choice(list(cluster.nodes.values()))

        async def fail(text: str) -> None:
            with pytest.raises(RequestError):
                await ask(node, text.ljust(50), 5)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail, POISON)
            for number in range(MAX_FAILURES):
                nursery.start_soon(fail, f"question {number}")
                await trio.sleep(rng.choice([0, 1, 40]))
            with trio.fail_after(1000):
                while not victim.view.record.quarantined:
                    await victim.view.changed.event.wait()
            nursery.cancel_scope.cancel()
        others = (other for other in cluster.nodes.values() if other is not victim)
        assert not any(other.view.record.quarantined for other in others)


async def test_completed_requests_keep_different_bad_prompts_from_adding_up(
    clock: MockClock,
) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        victim = await start(cluster, random.Random(0), "not-finite")
        for number in range(2 * MAX_FAILURES):
            with pytest.raises(EngineFailed):
                await ask(victim, f"{POISON} {number}".ljust(50))
            if number % (MAX_FAILURES - 1) == 0:
                # A stop string ends it at the ingress, so that the head sees it cancelled.
                assert (await ask(victim, "hello", 100, stop=("]",)))[1] == "stop"
                await trio.sleep(1)
        assert not victim.view.record.quarantined


class FailsInBatches(Poisoned):
    async def step(self, step, body):
        if step and len(step.rows) > 1 and not self.fault:
            return await self.fail(step, [row.request_id for row in step.rows])
        return await super().step(step, body)


@pytest.mark.parametrize("trouble", ["crash", "breaks-device"])
async def test_fault_that_needs_a_batch_makes_batches_smaller(clock: MockClock, trouble) -> None:
    async with ServingCluster("a").running() as cluster:
        cluster.order, node = ["a"], cluster.nodes["a"]
        node.executor_type = type("Faulty", (FailsInBatches,), {"trouble": trouble})
        node.can_rollback = False
        await cluster.ready(cluster.publish("a"))
        async with trio.open_nursery() as nursery:
            for user in range(2):
                nursery.start_soon(answer_innocently, node, f"question of {user}", 300, [])
        assert len(node.executors) == 3
        assert [report.failure.detail for report in node.stages.recent_failures] in (
            ["crash"] * 2,
            ["why"] * 2,
        )
        assert node.stages.failures.history_of(node.view.plan.models[0]).blame is None


class Overheats(Poisoned):
    """Also fails after every `period` steps, whatever they contain."""

    period, num_steps = 60, 0

    async def step(self, step, body):
        self.num_steps += bool(step and step.rows)
        if self.num_steps > self.period and step and step.rows and not self.fault:
            self.num_steps = 0
            return await self.fail(step, [row.request_id for row in step.rows])
        return await super().step(step, body)


async def replace_when_quarantined(cluster: ServingCluster, node: ServingNode, spare: str) -> None:
    """Do what the leader would."""
    while not node.view.record.quarantined:
        await node.view.changed.event.wait()
    cluster.order = [spare if name == node.peer_id else name for name in cluster.order]
    cluster.publish(*cluster.order)


@pytest.mark.parametrize("trouble", ["crash", "breaks-device"])
async def test_machine_that_keeps_failing_in_good_prompts_is_replaced(
    clock: MockClock, trouble: str
) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        cluster.order, node = ["a"], cluster.nodes["a"]
        node.executor_type = type("Faulty", (Overheats,), {"trouble": trouble})
        node.can_rollback = False
        await cluster.ready(cluster.publish("a"))
        node.nursery.start_soon(replace_when_quarantined, cluster, node, "b")
        for number in range(6):
            await answer_innocently(node, f"question {number}", 300, [])
        # The first failure could still have been the prompt's.
        assert (cluster.order, len(node.executors)) == (["b"], 1 + MAX_FAILURES)


class Hot(Poisoned):
    """Crashes in the first step after `period_s` of work."""

    period_s, crash_at = 0, None

    async def step(self, step, body):
        self.crash_at = self.crash_at or trio.current_time() + self.period_s
        if step and step.rows and trio.current_time() >= self.crash_at:
            return await self.fail(step, [row.request_id for row in step.rows])
        return await super().step(step, body)


@pytest.mark.parametrize("num_users", extended_except([1, 2, 8, 16], 8))
async def test_machine_that_overheats_under_load_is_replaced_and_keeps_its_batches(
    clock: MockClock, num_users: int
) -> None:
    async with ServingCluster("a", "b").running() as cluster:
        cluster.order, node = ["a"], cluster.nodes["a"]
        node.executor_type = type("Faulty", (Hot,), {"trouble": "crash", "period_s": 30})
        node.can_rollback, node.kv_tokens = False, 1 << 15
        await cluster.ready(cluster.publish("a"))
        node.nursery.start_soon(replace_when_quarantined, cluster, node, "b")

        async def keep_asking(number: int) -> None:
            while cluster.order == ["a"]:
                await answer_innocently(node, f"question {number:x}", 100, [])
                assert not any(head.max_running_after_crashes for head in node.view.record.heads)

        async with trio.open_nursery() as nursery:
            for number in range(num_users):
                nursery.start_soon(keep_asking, number)
        assert len(node.executors) == 1 + MAX_FAILURES


@pytest.mark.parametrize("seed", extended_except(range(40), 0, 1, 2))
async def test_innocent_requests_outlast_bad_prompts_and_a_flaky_machine(
    clock: MockClock, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The order in which trio runs its tasks decides whom a failure hits, so it is seeded too.
    monkeypatch.setattr("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True)
    monkeypatch.setattr("trio._core._run._r", random.Random(seed))
    rng = random.Random(seed)
    async with ServingCluster("a", "b", "c", "spare").running() as cluster:
        cluster.order = NAMES[: rng.randint(1, 3)]
        nodes = list(cluster.nodes.values())
        flaky = cluster.nodes[rng.choice(cluster.order)]
        options = {"trouble": rng.choice(TROUBLES), "position": rng.choice([0, 30, 45])}
        for node in nodes:
            node.can_rollback = False
            node.delay = rng.choice([0, 0.01, 0.05])
            node.is_gpu = seed % 2 == 0
            node.executor_type = type("Healthy", (Poisoned,), options)
        options = options | {"trouble": rng.choice(TROUBLES), "period": rng.choice([20, 35, 60])}
        flaky.executor_type = type("Flaky", (Overheats,), options)
        await cluster.ready(cluster.publish(*cluster.order))
        flaky.nursery.start_soon(replace_when_quarantined, cluster, flaky, "spare")

        async def send_bad_prompt(node: ServingNode, text: str) -> None:
            with pytest.raises(EngineFailed):
                await ask(node, text.ljust(40), 20, ignore_eos=True)

        num_bad, num_innocent = rng.randint(0, 2), rng.randint(1, 8)
        async with trio.open_nursery() as nursery:
            for number in rng.sample(range(num_bad + num_innocent), num_bad + num_innocent):
                node = rng.choice(nodes)
                if number < num_bad:
                    nursery.start_soon(send_bad_prompt, node, f"{POISON} {number}")
                else:
                    count = rng.choice([3, 40, 150])
                    nursery.start_soon(answer_innocently, node, f"question {number}", count, [])
                await trio.sleep(rng.choice([0, 0, 0.3, 10]))
        assert not any(node.view.record.quarantined for node in nodes if node is not flaky)
        # A failure in a shared step, and one in a suspect's own, may precede each that counts.
        num_reloads = sum(max(len(node.executors) - 1, 0) for node in nodes)
        assert num_reloads <= 3 * MAX_FAILURES + (MAX_ENGINE_FAILURES + 2) * num_bad
