"""The daemon's side of a worker, against a real process with a fake engine in it."""

import math
import os
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgspec
import numpy as np
import psutil
import pytest
import trio
import trio.testing

from pxd.executors.protocol import ExecutorDied, ExecutorError, LoadSpec
from pxd.executors.watchdog import LoadWatch
from pxd.executors.worker_process import WorkerExecutor, open_executor
from pxd.machine.process import scratch
from pxd.machine.process.child_process import worker_environment
from pxd.models.image_inputs import ImageArray, ImageInputs
from pxd.pipeline.step_watchdog import StepWatchdog
from pxd.wire import BlockCopy, Nack, Row, Sampled, SampledToken, Step, Tensor
from tests.backends.steps import run_step
from tests.executors.fake_executor import BODY, SPEC, WORKER, fake_executor, make_step

DEADLINE_S = 60


async def test_load_reports_progress_and_what_was_loaded() -> None:
    seen: list[float] = []
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            info = await executor.load(SPEC, seen.append)
    assert info.capabilities.kv_tokens == 77
    assert seen == [0.25, 0.5, 1.0]


@pytest.mark.parametrize(
    ("path", "message"), [("/refused", "no such model"), ("/crash", "IndexError: something")]
)
async def test_a_failed_load_leaves_the_worker_usable(path: str, message: str) -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            with pytest.raises(ExecutorError, match=message):
                await executor.load(LoadSpec(path=path, start=0, end=1), lambda _: None)
            assert (await executor.load(SPEC, lambda _: None)).capabilities.kv_tokens == 77


@pytest.mark.skipif(sys.platform != "linux", reason="reads the limits of another process")
async def test_worker_cannot_dump_core() -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            await executor.load(SPEC, lambda _: None)
            assert psutil.Process(executor.pid).rlimit(psutil.RLIMIT_CORE) == (0, 0)


async def test_kv_offload_events_arrive_alongside_step_replies() -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            await executor.load(SPEC, lambda _: None)
            for number in range(20):
                step = make_step("copy", number)
                step = msgspec.structs.replace(
                    step, store=BlockCopy(100 + number, (1,), (2,), (bytes(32),))
                )
                result = await run_step(executor, step, BODY)
                assert isinstance(result, Sampled)
                assert result.step == number
            events = [(await executor.reports.receive()).event for _ in range(20)]
    assert sorted(events) == list(range(100, 120))


async def test_encode_image_runs_beside_steps_caches_results_and_reports_errors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fine = np.ones((1, 2, 1 << 21), np.float32)  # larger than a frame's header may be

    async def encode(key: int, action: str = "", values: Any = fine, keep: str = "") -> bool:
        inputs = ImageInputs((7, 7), {action: ImageArray.of(values)})
        kept = tuple(bytes([int(each)]) * 32 for each in keep)
        result = await executor.encode_image(bytes([key]) * 32, inputs, kept)
        assert result.nbytes == fine.nbytes
        return result.reused

    monkeypatch.setattr("pxd.executors.worker_process.POLL_INTERVAL_S", 0.02)
    with trio.fail_after(DEADLINE_S):
        async with fake_executor(watchdog=StepWatchdog(min_s=5)) as executor:
            with pytest.raises(ExecutorError, match="no vision encoder"):
                await encode(1)
            await executor.load(LoadSpec(path="/vision", start=0, end=1), lambda _: None)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(encode, 1, "wait")
                await trio.testing.wait_all_tasks_blocked()
                assert isinstance(await run_step(executor, make_step("echo"), BODY), Sampled)
                assert executor.encoding_until == math.inf
                nursery.cancel_scope.cancel()
            await run_step(executor, make_step("let-encode"), BODY)
            assert [await encode(2, keep="1"), await encode(1), await encode(2)] == [0, 1, 0]
            for action, values, message in [
                ("starve", np.ones(1), "ran out of memory"),
                ("crash", np.ones(1), "KeyError: 'pixel_values'"),
                ("", np.full((1, 2, 3), np.nan), "NaN"),
                ("", np.ones((1, 3, 2)), r"\(1, 3, 2\) for 2 tokens"),
            ]:
                with pytest.raises(ExecutorError, match=message):
                    await encode(3, action, values)
            monkeypatch.setattr("pxd.executors.pending_calls.image_timeout_s", lambda _: 0.1)
            with pytest.raises(ExecutorDied, match="vision encoder took more than"):
                await encode(3, "hang", np.ones(1))


async def test_queued_steps_are_answered_in_submission_order() -> None:
    send, receive = trio.open_memory_channel[object](20)
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            await executor.load(SPEC, lambda _: None)
            for number in range(20):
                executor.submit(make_step("echo", number, request=number), BODY, send.send_nowait)
            for number in range(20):
                result = await receive.receive()
                assert isinstance(result, Sampled)
                assert (result.step, result.session) == (number, 3)
                assert result.tokens == (SampledToken(number, 7, 100 + number),)


async def test_a_step_before_a_load_and_a_rejected_step_are_answered_with_a_nack() -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            early = await run_step(executor, make_step("echo"), BODY)
            assert isinstance(early, Nack)
            assert early.code == "not-ready"
            await executor.load(SPEC, lambda _: None)
            rejected = await run_step(executor, make_step("reject", 4), BODY)
    assert rejected == Nack(
        pipeline="reject",
        session=3,
        step=4,
        code="unknown-request",
        reason="never heard of it",
        request_ids=(7,),
    )


async def test_hidden_states_come_back_with_the_step_to_forward() -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            await executor.load(SPEC, lambda _: None)
            result = await run_step(executor, make_step("forward", 9), BODY)
    assert isinstance(result, tuple)
    step, body = result
    assert step == make_step("forward", 9)
    assert bytes(body) == BODY


async def test_bodies_larger_than_any_socket_buffer_pass_both_ways_at_once() -> None:
    size = 8 << 20
    step = Step(
        pipeline="forward",
        session=0,
        step=0,
        rows=(Row(1, 0, 1, 0),),
        tensor=Tensor("f32", (size // 4,)),
    )
    body = os.urandom(size)
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            await executor.load(SPEC, lambda _: None)
            results: list[bytes] = []

            async def run() -> None:
                result = await run_step(executor, step, body)
                assert isinstance(result, tuple)
                results.append(bytes(result[1]))

            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(run)
    assert results == [body] * 3


async def test_a_caller_that_is_cancelled_does_not_put_later_replies_out_of_order() -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            await executor.load(SPEC, lambda _: None)
            with trio.move_on_after(0.01) as scope:
                await run_step(executor, make_step("sleep:0.5", 1), BODY)
            assert scope.cancelled_caught
            result = await run_step(executor, make_step("echo", 2), BODY)
    assert isinstance(result, Sampled)
    assert result.step == 2


@pytest.mark.parametrize("end", ["crash", "stop"])
async def test_scratch_directory_is_removed_on_worker_crash_or_stop(
    end: str, tmp_path: Path
) -> None:
    root = tmp_path / "scratch"
    directory = scratch.choose_directory_path(root)
    executor = WorkerExecutor(
        WORKER,
        environment={**worker_environment(), scratch.ENV_VAR: str(directory)},
        directory=directory,
    )
    found: list[Path] = []

    def interrupt(_: float) -> None:
        found.extend(directory.iterdir())
        if end == "crash":
            os.kill(executor.pid, signal.SIGKILL)
        else:
            scope.cancel()

    with trio.fail_after(DEADLINE_S):
        with trio.CancelScope() as scope:
            async with executor:
                with pytest.raises(ExecutorDied, match="SIGKILL"):
                    await executor.load(LoadSpec(path="/litter", start=0, end=1), interrupt)
    assert directory / "view" in found
    assert scope.cancelled_caught == (end == "stop")
    assert not list(root.iterdir())


async def test_killed_worker_raises_executor_died_in_all_pending_calls() -> None:
    deaths: list[str] = []
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            await executor.load(SPEC, lambda _: None)

            async def wait(number: int) -> None:
                with pytest.raises(ExecutorDied) as caught:
                    await run_step(executor, make_step("sleep:600", number), BODY)
                deaths.append(str(caught.value))

            async with trio.open_nursery() as nursery:
                for number in range(3):
                    nursery.start_soon(wait, number)
                await trio.testing.wait_all_tasks_blocked()
                os.kill(executor.pid, signal.SIGKILL)
            with pytest.raises(ExecutorDied):
                await executor.memory()
    assert len(deaths) == 3
    assert all("SIGKILL" in death for death in deaths)


async def test_wait_died_reports_a_worker_killed_while_idle() -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            os.kill(executor.pid, signal.SIGKILL)
            assert "SIGKILL" in await executor.wait_died()


@pytest.mark.parametrize(
    ("action", "reason"),
    [
        pytest.param("exit:3", "exit code 3.*about to leave", id="exit"),
        pytest.param("abort", "SIGABRT; its last output: ErrorDeviceLost$", id="abort"),
    ],
)
async def test_an_exit_is_explained_by_code_and_last_output(action: str, reason: str) -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            await executor.load(SPEC, lambda _: None)
            with pytest.raises(ExecutorDied, match=reason):
                await run_step(executor, make_step(action), BODY)


async def test_last_output_has_the_stack_of_the_thread_that_crashed() -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            await executor.load(SPEC, lambda _: None)
            with pytest.raises(ExecutorDied):
                await run_step(executor, make_step("abort"), BODY)
            error, signal_name, thread, frame, *_ = executor.last_output
    assert (error, signal_name) == ("ErrorDeviceLost", "Fatal Python error: Aborted")
    assert thread.startswith("Current thread")
    assert "fake_worker.py" in frame


async def test_a_worker_that_hangs_is_killed() -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor(reply_timeout=1.0) as executor:
            with pytest.raises(ExecutorDied, match="no reply for 1 s"):
                await executor.load(LoadSpec(path="/slow", start=0, end=1), lambda _: None)


@pytest.mark.skipif(sys.platform != "linux", reason="macOS names a process after a link's target")
async def test_running_compiler_defers_the_load_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PXD_SANDBOX", "off")
    (nvcc := tmp_path / "nvcc").symlink_to("/bin/sh")

    async def load() -> None:
        with pytest.raises(ExecutorDied, match="no reply for 1 s"):
            await executor.load(LoadSpec(path=str(nvcc), start=0, end=1), lambda _: None)

    with trio.fail_after(DEADLINE_S):
        async with fake_executor(reply_timeout=1.0) as executor, trio.open_nursery() as nursery:
            with patch.object(executor, "_get_timeout_s", return_value=DEADLINE_S):  # It starts.
                await executor.load(LoadSpec(path="/", start=0, end=1), lambda _: None)
            nursery.start_soon(load)
            compiled_s = 0.0
            while compiled_s < 1.25:
                await trio.sleep(0.25)
                compiled_s += 0.25 * executor.compiling
                assert not executor.hung
            (tmp_path / "nvcc.done").touch()
    assert not executor.was_killed


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/slow-disk", "/prefault"])
async def test_silent_load_lives_while_it_works_and_its_bar_counts_only_reads(path: str) -> None:
    spec = LoadSpec(path=path, start=0, end=1, weight_bytes=200 << 20)
    fractions: list[float] = []
    with trio.fail_after(DEADLINE_S):
        async with fake_executor(reply_timeout=2.0) as executor:
            with patch.object(executor, "_get_timeout_s", return_value=DEADLINE_S):  # It starts.
                await executor.load(LoadSpec(path="/", start=0, end=1), lambda _: None)
            with pytest.raises(ExecutorDied, match="no reply for 2 s"):
                await executor.load(spec, fractions.append)
    assert len(fractions) > 1
    is_only_resident = path == "/prefault" and sys.platform == "linux"
    assert fractions[-1] < 0.1 if is_only_resident else fractions[-1] > 0.8


def test_a_load_is_watched_on_a_kernel_without_io_accounting(monkeypatch):
    memory = SimpleNamespace(rss=0, shared=0)
    monkeypatch.setattr(psutil, "Process", lambda _: SimpleNamespace(memory_info=lambda: memory))
    fractions = []
    watch = LoadWatch(os.getpid(), 100 << 20, fractions.append)
    memory.rss = 50 << 20
    assert watch.poll_progress()
    assert fractions == [0.45]


async def test_a_step_that_takes_far_longer_than_others_is_a_hang() -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor(watchdog=StepWatchdog(min_s=0.5)) as executor:
            await executor.load(SPEC, lambda _: None)
            await run_step(executor, make_step("echo"), BODY)
            with pytest.raises(ExecutorDied, match=r"no reply for 0\.5 s"):
                await run_step(executor, make_step("sleep:600"), BODY)
            assert executor.hung


async def test_a_worker_that_is_frozen_between_steps_is_a_hang() -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor(watchdog=StepWatchdog(min_s=0.5)) as executor:
            await executor.load(SPEC, lambda _: None)
            await run_step(executor, make_step("echo"), BODY)
            os.kill(executor.pid, signal.SIGSTOP)
            with pytest.raises(ExecutorDied, match=r"no reply for 0\.5 s"):
                await executor.memory()


async def test_slow_first_step_is_not_treated_as_a_hang() -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor(watchdog=StepWatchdog(min_s=0.1)) as executor:
            await executor.load(SPEC, lambda _: None)
            assert isinstance(await run_step(executor, make_step("sleep:2"), BODY), Sampled)
            assert isinstance(await run_step(executor, make_step("sleep:2"), BODY), Sampled)
            assert not executor.hung


async def test_nacked_step_does_not_shorten_the_watchdog_timeout() -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor(watchdog=StepWatchdog(min_s=0.1)) as executor:
            await executor.load(SPEC, lambda _: None)
            assert isinstance(await run_step(executor, make_step("starve"), BODY), Nack)
            assert isinstance(await run_step(executor, make_step("sleep:2"), BODY), Sampled)


async def test_out_of_memory_step_is_nacked_and_leaves_the_worker_usable() -> None:
    with trio.fail_after(DEADLINE_S):
        async with fake_executor() as executor:
            await executor.load(SPEC, lambda _: None)
            starved = await run_step(executor, make_step("starve"), BODY)
            assert isinstance(starved, Nack)
            assert (starved.code, starved.request_ids) == ("out-of-memory", (1,))
            assert isinstance(await run_step(executor, make_step("echo"), BODY), Sampled)


async def test_leaving_the_context_ends_the_process_even_in_a_long_step() -> None:
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as nursery:
            async with fake_executor() as executor:
                await executor.load(SPEC, lambda _: None)

                async def wait() -> None:
                    with pytest.raises(ExecutorDied, match="stopped"):
                        await run_step(executor, make_step("sleep:600"), BODY)

                nursery.start_soon(wait)
                await trio.testing.wait_all_tasks_blocked()
            assert not psutil.pid_exists(executor.pid)
            await executor.aclose()


async def test_cancellation_leaves_no_process() -> None:
    with trio.fail_after(DEADLINE_S):
        with trio.CancelScope() as scope:
            async with fake_executor() as executor:
                await executor.load(SPEC, lambda _: None)
                scope.cancel()
                await run_step(executor, make_step("sleep:600"), BODY)
        assert scope.cancelled_caught
    assert not psutil.pid_exists(executor.pid)


async def test_executor_context_propagates_exceptions_unwrapped() -> None:
    with trio.fail_after(DEADLINE_S):
        with pytest.raises(KeyError):
            async with fake_executor():
                raise KeyError("mine")


async def test_a_process_that_cannot_be_started_counts_as_dead() -> None:
    with pytest.raises(ExecutorDied, match="could not be started"):
        async with WorkerExecutor(["/no/such/program"]):
            pytest.fail("there is no such program")


def test_open_executor_rejects_an_unknown_engine() -> None:
    with pytest.raises(ExecutorError, match="unknown engine 'abacus'"):
        open_executor("abacus")


DAEMON = """
import sys, trio, trio.testing
from tests.backends.steps import run_step
from tests.executors.fake_executor import SPEC, BODY, fake_executor, make_step

async def main():
    async with fake_executor() as executor:
        await executor.load(SPEC, lambda _: None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_step, executor, make_step({action!r}), BODY)
            await trio.testing.wait_all_tasks_blocked()
            print(executor.pid, flush=True)
            await trio.sleep_forever()

trio.run(main)
"""


@pytest.mark.slow
@pytest.mark.parametrize("action", ["sleep:600", "echo"])
def test_the_worker_dies_with_its_daemon(action: str) -> None:
    root = Path(__file__).resolve().parents[2]
    with subprocess.Popen(
        [sys.executable, "-c", DAEMON.format(action=action)],
        cwd=root,
        stdout=subprocess.PIPE,
        text=True,
    ) as daemon:
        assert daemon.stdout is not None
        worker = psutil.Process(int(daemon.stdout.readline()))
        daemon.kill()
        worker.wait(timeout=DEADLINE_S)
    assert not worker.is_running()
