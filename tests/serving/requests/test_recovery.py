"""What must end, end: failures that repeat, words that get lost, waits that are long."""

from typing import Any

import msgspec
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.causes import Cause
from pxd.cluster.plans import Epoch, ModelPlan, Plan
from pxd.cluster.records import LostAnswers
from pxd.executors.protocol import ExecutorError
from pxd.pipeline.submission import MAX_ENGINE_FAILURES, Submission
from pxd.request_options import SamplingParams
from pxd.scheduler.sampling import ConstraintError, GrammarFailed
from pxd.serving.pipeline import outbox
from pxd.serving.pipeline.head_host import SUBMIT
from pxd.serving.requests.generation import (
    EngineFailed,
    Generation,
    GenerationFailed,
    InvalidRequest,
    NotReady,
    RequestError,
    Sampling,
)
from pxd.serving.requests.lost_answers import SHOWN_S
from pxd.serving.requests.notice import WaitNotice
from pxd.serving.requests.obstacles import OUTAGE_S
from pxd.stages.failure_history import MAX_FAILURES
from pxd.wire import Buffer, Cancel, Nack, Output, Sampled, Step
from pxd.worker.step_checks import sample_positions
from tests.serving import harness
from tests.serving.harness import VOCABULARY, ServingCluster, next_token
from tests.serving.prompts import NAMES, ask, expected, prompt


async def test_a_step_that_always_fails_ends_its_request(clock: MockClock) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        await cluster.ready(cluster.publish(*NAMES))
        tries = 0

        async def fail(step: Step, body: Buffer) -> Nack:
            nonlocal tries
            tries += 1
            return Nack(
                pipeline=step.pipeline,
                session=step.session,
                step=step.step,
                code="executor-failed",
                reason="no memory",
            )

        cluster.nodes["b"].executors[0].step = fail
        with pytest.raises(GenerationFailed, match="no memory"):
            await ask(cluster.nodes["a"], "hello")
        assert tries >= MAX_ENGINE_FAILURES
        cluster.nodes["b"].executors[-1].die("so that a good one takes its place")
        await cluster.until(lambda: len(cluster.nodes["b"].executors) == 2)
        assert (await ask(cluster.nodes["a"], "hello"))[0] == expected("hello", 20, 3)
        await cluster.until(lambda: cluster.nodes["c"].executors[0].caches == {})


@pytest.mark.slow
@pytest.mark.parametrize("interval", [2, 5, 20], ids=lambda steps: f"every-{steps}-steps")
async def test_a_stage_that_keeps_failing_ends_the_request_or_is_replaced(
    clock: MockClock, interval: int
) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        for node in cluster.nodes.values():
            node.can_rollback = False  # Drafts would shorten the answer to a few steps.
        await cluster.ready(cluster.publish(*NAMES))
        executor = cluster.nodes["b"].executors[0]
        run_step = executor.step
        num_steps = 0

        async def fail_at_intervals(step: Step, body: Buffer) -> Any:
            nonlocal num_steps
            if sample_positions(step.rows):
                num_steps += 1
                if num_steps % interval == 0:
                    ids = {"pipeline": step.pipeline, "session": step.session, "step": step.step}
                    return msgspec.convert(ids | {"code": "executor-failed", "reason": "bug"}, Nack)
            return await run_step(step, body)

        executor.step = fail_at_intervals
        if interval > 2:
            assert (await ask(cluster.nodes["a"], "hello", 200, ignore_eos=True))[1] == "length"
            assert num_steps == (1 + MAX_FAILURES) * interval
            assert len(cluster.nodes["b"].executors) == 2
        else:
            # No retry decodes past the failure, just as if the prompt were the cause.
            with pytest.raises(EngineFailed, match=r"^sums failed on b \(layers 3–4\): bug"):
                await ask(cluster.nodes["a"], "hello", 200, ignore_eos=True)
            assert num_steps == MAX_ENGINE_FAILURES * interval


async def test_executor_error_in_step_raises_generation_failed_with_reason(
    clock: MockClock,
) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        await cluster.ready(cluster.publish(*NAMES))

        async def refuse(step: Step, body: Buffer) -> None:
            raise ExecutorError("not today")

        cluster.nodes["b"].executors[0].step = refuse
        with pytest.raises(GenerationFailed, match="not today"):
            await ask(cluster.nodes["a"], "hello")


async def test_prompt_logprobs_are_unchanged_by_executor_death(
    clock: MockClock,
) -> None:
    tokens = tuple(place % VOCABULARY for place in range(400))
    wanted = [None, *(-next_token(list(tokens[:end]), 2) for end in range(1, len(tokens)))]
    generation = Generation(
        max_tokens=1, sampling=Sampling(temperature=0), logprobs=0, score_prompt=True
    )
    async with ServingCluster(*NAMES).running() as cluster:
        await cluster.ready(cluster.publish("a", "b"))
        cluster.nodes["b"].pace = 0.01

        async def die_in_the_middle() -> None:
            await cluster.until(
                lambda: any(
                    isinstance(frame, Output) and frame.tokens for *_, frame in cluster.frames
                )
            )
            cluster.nodes["b"].executors[-1].die("of old age")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(die_in_the_middle)
            async with await cluster.nodes["c"].ingress.generate(
                "sums", tokens, generation
            ) as answer:
                assert [delta.tokens async for delta in answer] == [1]
        assert answer.recoveries == 1
        assert [each.token.logprob for each in answer.prompt_logprobs] == wanted


@pytest.mark.parametrize(
    ("cause", "error"),
    [(ConstraintError("why"), GenerationFailed), (GrammarFailed("why"), InvalidRequest)],
)
async def test_a_constraint_error_is_not_tried_again(
    clock: MockClock, cause: ConstraintError, error: type[Exception]
) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        await cluster.ready(cluster.publish(*NAMES))
        executor, tries = cluster.nodes["c"].executors[0], 0
        run = executor.step

        async def stick(step: Step, body: Buffer) -> Sampled:
            nonlocal tries
            sampled = await run(step, body)
            tries += bool(sampled.tokens)
            tokens = tuple(replace(token, failure=cause.failure) for token in sampled.tokens)
            return replace(sampled, tokens=tokens)

        executor.step = stick
        with pytest.raises(error, match=r"why$"):
            await ask(cluster.nodes["a"], "hello")
        assert tries == 1
        executor.step = run
        assert (await ask(cluster.nodes["a"], "hello"))[0] == expected("hello", 20, 3)


@pytest.mark.slow
async def test_executor_spawn_error_marks_stage_failed_and_is_retried(clock: MockClock) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        node = cluster.nodes["b"]
        good = node.stages.open_executor

        def no_process(_path, _device, _kind):
            raise OSError(11, "Resource temporarily unavailable")

        node.stages.open_executor = no_process
        plan = cluster.publish(*NAMES)
        await cluster.until(
            lambda: [stage.state for stage in cluster.members["b"].record.stages] == ["failed"]
        )
        node.stages.open_executor = good
        await cluster.ready(plan)
        assert (await ask(cluster.nodes["a"], "hello"))[0] == expected("hello", 20, 3)


@pytest.mark.slow
async def test_request_waits_for_executor_restart_after_long_idle_period(clock: MockClock) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        await cluster.ready(cluster.publish(*NAMES))
        await trio.sleep(600)
        cluster.nodes["b"].executors[0].die("killed by signal 9")
        await cluster.until(lambda: cluster.members["b"].record.stages[0].state == "restarting")
        assert (await ask(cluster.nodes["a"], "hello"))[0] == expected("hello", 20, 3)


@pytest.mark.slow
async def test_a_long_prefill_is_not_taken_for_a_stall(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(harness, "CONTEXT", 40_000)
    async with ServingCluster("a", "b").running() as cluster:
        cluster.nodes["b"].kv_tokens = 64_000
        await cluster.ready(cluster.publish("b"))
        executor = cluster.nodes["b"].executors[0]
        run = executor.step

        async def slow(step: Step, body: Buffer):
            await trio.sleep(sum(row.num_tokens for row in step.rows) / 50)
            return await run(step, body)

        executor.step = slow
        began = trio.current_time()
        generation = Generation(max_tokens=5, sampling=Sampling(temperature=0))
        node = cluster.nodes["a"]
        async with await node.ingress.generate(None, prompt("x" * 20_000), generation) as answer:
            assert sum([delta.tokens async for delta in answer]) == 5
        assert trio.current_time() - began > 400
        assert answer.recoveries == 0


async def test_request_stops_early_when_cancel_arrives_before_submit(clock: MockClock) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        plan = cluster.publish(*NAMES)
        await cluster.ready(plan)
        for node in cluster.nodes.values():
            node.pace = 0.1
        network = cluster.nodes["c"].network
        await network.send("a", Cancel(attempt_id="x.1"))
        submission = Submission(
            pipeline=plan.models[0].pipelines[0].id,
            attempt_id="x.1",
            tokens=(1, 2),
            generated=0,
            max_new=400,
            sampling=SamplingParams(temperature=0),
            eos=(),
        )
        await network.call("a", SUBMIT, submission, timeout=5)
        await cluster.until(lambda: cluster.nodes["a"].running == 0)
        outputs = [frame for _, _, frame in cluster.frames if isinstance(frame, Output)]
        assert sum(len(output.tokens) for output in outputs) < 100


async def test_request_resumes_after_connection_to_head_is_lost(clock: MockClock) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        await cluster.ready(cluster.publish("a", "b"))
        cluster.send_tokens_singly()
        node = cluster.nodes["c"]
        node.network.on_peer(lambda peer, up: up or node.ingress.dispatch.on_head_lost(peer, "cut"))
        generation = Generation(max_tokens=30, sampling=Sampling(temperature=0))
        async with await node.ingress.generate(None, prompt("cut"), generation) as answer:
            text = ""
            async for delta in answer:
                text += delta.text
                if text.count("[") == 4:
                    cluster.hub.cut("c", "a")
                    cluster.hub.heal("c", "a")
        assert text == expected("cut", 30, 2)
        assert answer.recoveries == 1


async def test_model_eviction_fails_running_request_with_a_reason(clock: MockClock) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        await cluster.ready(cluster.publish(*NAMES))
        generation = Generation(max_tokens=200, sampling=Sampling(temperature=0))
        answer = await cluster.nodes["a"].ingress.generate(None, prompt("hi"), generation)
        deltas = aiter(answer)
        await anext(deltas)
        refused = {"sums": Cause("crowded", ("other",))}
        for node in cluster.nodes.values():
            node.take(Plan(Epoch(2, "a", 1), (), refused))
        with pytest.raises(GenerationFailed, match="no longer has this pipeline"):
            async with answer:
                [delta async for delta in deltas]
        assert "no longer has this pipeline" in cluster.members["a"].record.lost_answers.reason


@pytest.mark.slow
async def test_an_answer_waits_until_its_model_is_loaded_on_demand_again(clock: MockClock) -> None:
    async with ServingCluster(*NAMES).running() as cluster:
        model = replace(cluster.make_plan(*NAMES).models[0], on_demand=True)

        def publish(version: int, model: ModelPlan) -> Plan:
            plan = Plan(Epoch(2, "a", version), (model,))
            for node in cluster.nodes.values():
                node.take(plan)
            return plan

        async def others_go_first() -> None:
            publish(2, ModelPlan(name=model.name, state="waiting", cause=Cause("no-executor")))
            await trio.sleep(10)
            publish(
                3,
                ModelPlan(name="other", state="waiting", cause=Cause("describing"), on_demand=True),
            )
            await trio.sleep(2 * OUTAGE_S)
            publish(4, model)

        await cluster.ready(publish(1, model))
        generation, text = Generation(max_tokens=30, sampling=Sampling(temperature=0)), ""
        answer = await cluster.nodes["a"].ingress.generate("sums", prompt("hi"), generation)
        async with answer, trio.open_nursery() as nursery:
            async for delta in answer:
                if not text:
                    nursery.start_soon(others_go_first)
                text += delta.text
        assert (text, answer.recoveries) == (expected("hi", 30, 3), 1)


async def test_without_max_tokens_the_output_fills_the_context(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(harness, "CONTEXT", 8192)
    async with ServingCluster("a").running() as cluster:
        await cluster.ready(cluster.publish("a"))
        text, finish = await ask(cluster.nodes["a"], "hello", None)
        assert (text, finish) == (expected("hello", 5000, 1), "stop")


async def begun(cluster: ServingCluster, tokens: int) -> tuple[float, str, Exception | None]:
    """A request at c to a pipeline on a, which is lost after so many tokens; what becomes of it.

    Returns the seconds from then on, the text, and how it ended.
    """
    await cluster.ready(cluster.publish("a"))
    if not tokens:
        cluster.nodes["a"].gate = trio.Event()
    generation = Generation(max_tokens=30, sampling=Sampling(temperature=0))
    lost_at, text = 0.0, ""
    failure: RequestError | None = None
    async with await cluster.nodes["c"].ingress.generate(None, prompt("far"), generation) as answer:
        if not tokens:
            await cluster.kill("a")
            lost_at = trio.current_time()
        try:
            async for delta in answer:
                text += delta.text
                if text.count("[") == tokens:
                    await cluster.kill("a")
                    lost_at = trio.current_time()
        except RequestError as error:
            failure = error
    return trio.current_time() - lost_at, text, failure


async def test_outage_before_first_token_raises_not_ready_after_timeout(clock: MockClock) -> None:
    async with ServingCluster("a", "c").running() as cluster:
        seconds, text, error = await begun(cluster, 0)
        assert isinstance(error, NotReady)
        assert "a is offline" in str(error)
        assert (text, seconds) == ("", pytest.approx(OUTAGE_S, abs=3))
        with trio.fail_after(1), pytest.raises(NotReady, match="a is offline"):
            await ask(cluster.nodes["c"], "new")


async def test_request_arriving_during_outage_waits_for_new_pipeline(
    clock: MockClock,
) -> None:
    async with ServingCluster("a", "c").running() as cluster:
        await cluster.ready(cluster.publish("a"))
        await cluster.kill("a")

        async def come_back() -> None:
            await trio.sleep(OUTAGE_S - 10)
            cluster.publish("c")

        cluster.nodes["c"].nursery.start_soon(come_back)
        assert (await ask(cluster.nodes["c"], "new", 5))[0] == expected("new", 5, 1)


@pytest.mark.slow
async def test_disconnect_during_recovery_appears_in_lost_answers_until_expiry(
    clock: MockClock,
) -> None:
    """Also one whose client has given up waiting."""
    async with ServingCluster("a", "c").running() as cluster:
        with trio.move_on_after(60):
            await begun(cluster, 4)
        lost = cluster.members["c"].record.lost_answers
        assert lost == LostAnswers(1, "sums: the client disconnected during recovery")
        await trio.sleep(SHOWN_S + 1)
        assert cluster.members["c"].record.lost_answers is None


async def test_outage_mid_stream_raises_generation_failed_after_timeout(clock: MockClock) -> None:
    async with ServingCluster("a", "c").running() as cluster:
        seconds, text, error = await begun(cluster, 4)
        assert expected("far", 30, 1).startswith(text)
        assert isinstance(error, GenerationFailed)
        assert seconds == pytest.approx(OUTAGE_S, abs=3)


async def test_wait_for_a_killed_node_names_its_limit_and_its_cause_once(clock: MockClock) -> None:
    async with ServingCluster("a", "c").running() as cluster:
        await cluster.ready(cluster.publish("a"))
        cluster.send_tokens_singly()
        notice, said = WaitNotice(), []
        notice.changed.notify = lambda: said.append(notice.text)
        generation = Generation(max_tokens=30, sampling=Sampling(temperature=0))
        begin = cluster.nodes["c"].ingress.generate(None, prompt("far"), generation, notice=notice)
        async with await begin as answer:
            await anext(aiter(answer))
            await cluster.kill("a")
            with pytest.raises(GenerationFailed) as failure:
                [delta async for delta in answer]
        assert any("The request waits up to 2 min" in text for text in said)
        assert str(failure.value).count("a is offline") == 1


async def test_request_resumes_if_new_pipeline_appears_within_outage_timeout(
    clock: MockClock,
) -> None:
    for tokens in (0, 4):
        async with (
            ServingCluster("a", "c").running() as cluster,
            trio.open_nursery() as nursery,
        ):

            async def come_back(cluster: ServingCluster = cluster) -> None:
                await cluster.until(lambda: cluster.members["a"].state == "dead")
                await trio.sleep(20)
                cluster.publish("c")

            nursery.start_soon(come_back)
            seconds, text, error = await begun(cluster, tokens)
            assert (text, error) == (expected("far", 30, 1), None)
            assert 19 < seconds < 30


async def test_stale_outbox_retry_does_not_disturb_reconnected_ingress(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is dead and back while its last tokens are still to be tried once more."""
    monkeypatch.setattr(outbox, "RETRY_S", 10.0)
    async with ServingCluster("a", "c").running() as cluster:
        await cluster.ready(cluster.publish("a"))
        head_node, ingress = cluster.nodes["a"], cluster.nodes["c"]
        head_node.pace = 1.0
        generation = Generation(max_tokens=30, sampling=Sampling(temperature=0))
        async with await ingress.ingress.generate(None, prompt("gone"), generation) as answer:
            await anext(aiter(answer))
            cluster.hub.cut("c", "a")
            await trio.sleep(3)
            head_node.heads.on_peer_gone("c")
        cluster.hub.heal("c", "a")
        async with await ingress.ingress.generate(None, prompt("back"), generation) as answer:
            assert "".join([delta.text async for delta in answer]) == expected("back", 30, 1)
        assert answer.recoveries == 0
