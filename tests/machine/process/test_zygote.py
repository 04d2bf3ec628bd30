"""Workers from a real zygote are like those that start as new processes."""

import json
import os
import shutil
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import psutil
import pytest
import trio

from pxd.executors.protocol import ExecutorError
from pxd.executors.worker_process import open_executor
from pxd.machine.process.child_process import ChildProcess, llama_cpp_environment
from pxd.machine.process.sandbox import landlock_version
from pxd.machine.process.zygote_client import run_zygote, start_worker
from pxd.models import DEMO_DIRECTORY
from tests.support.preloaded import COLD
from tests.support.processes import with_argument

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]
needs_landlock = pytest.mark.skipif(not landlock_version(), reason="needs Landlock")

ZYGOTE = "pxd.worker.zygote"
COMMAND = [sys.executable, "-P", "-m", "tests.machine.process.probe_worker"]
IS_FORKED = "'pxd.worker.backend' in sys.modules"
Start = Callable[..., Awaitable[ChildProcess]]


@pytest.fixture
async def start(nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Start]:
    monkeypatch.setenv("HF_TOKEN", "made-up")
    await nursery.start(run_zygote, ZYGOTE, llama_cpp_environment() | COLD)
    workers = []

    async def start(**variables: str) -> ChildProcess:
        workers.append(await start_worker(COMMAND, "probe", llama_cpp_environment() | variables))
        return workers[-1]

    yield start
    with trio.CancelScope(shield=True):
        for worker in workers:
            await worker.reap()


async def ask(worker: ChildProcess, expression: str) -> object:
    await worker.stream.send_all(expression.encode() + b"\n")
    reply = b""
    with trio.fail_after(60):
        while not reply.endswith(b"\n"):
            reply += await worker.read_exactly(1)
    return json.loads(reply)


def find_zygote() -> psutil.Process:
    [zygote] = with_argument(psutil.Process().children(), ZYGOTE)
    return zygote


async def test_forked_worker_has_its_own_command_environment_and_descriptors(start: Start) -> None:
    first = await start(CUDA_VISIBLE_DEVICES="1", ONLY_FIRST="yes")
    second = await start(CUDA_VISIBLE_DEVICES="2")
    for worker, device in ((first, "1"), (second, "2")):
        assert await ask(worker, IS_FORKED)
        assert await ask(worker, "os.environ['CUDA_VISIBLE_DEVICES']") == device
        process = psutil.Process(worker.pid)
        assert process.ppid() == os.getpid()
        assert process.cmdline()[: len(COMMAND)] == COMMAND
        assert process.num_fds() == 4  # the standard ones, and its socket
        assert process.num_threads() == 1
    assert await ask(second, "os.environ.get('ONLY_FIRST')") is None


async def test_zygote_has_no_secret_and_no_tensor_library(start: Start) -> None:
    worker = await start()
    assert "made-up" not in find_zygote().environ().values()
    packages = await ask(worker, "[name for name, module in sys.modules.items() if module]")
    assert {"llama_cpp", "mlx", "torch", "sglang"}.isdisjoint(packages)
    assert find_zygote().memory_full_info().uss < 60e6


async def test_end_of_a_forked_worker_is_explained(start: Start) -> None:
    crashed = await start()
    await crashed.stream.send_all(b"print('last words', flush=True) or os._exit(3)\n")
    with trio.fail_after(60):
        await crashed.wait()
    await crashed.reap()
    assert crashed.describe_exit() == "it ended with exit code 3; its last output: last words"
    killed = await start()
    await killed.reap()
    assert killed.exit_signal == signal.SIGKILL
    assert not psutil.pid_exists(killed.pid)


async def test_workers_outlive_a_killed_zygote_which_is_replaced(start: Start) -> None:
    older = await start()
    find_zygote().kill()
    assert not await ask(await start(), IS_FORKED)
    assert await ask(older, IS_FORKED)
    assert await ask(await start(), IS_FORKED)


async def test_worker_with_other_libraries_starts_as_a_new_process(start: Start) -> None:
    assert not await ask(await start(LD_LIBRARY_PATH="/opt/other"), IS_FORKED)


async def test_workers_start_although_the_zygote_cannot(nursery: trio.Nursery) -> None:
    await nursery.start(run_zygote, "no.such.module", llama_cpp_environment())
    worker = await start_worker(COMMAND, "probe", llama_cpp_environment())
    try:
        assert await ask(worker, IS_FORKED) is False
    finally:
        await worker.reap()


@needs_landlock
async def test_confined_worker_cannot_read_the_memory_or_files_of_another(
    start: Start, tmp_path: Path
) -> None:
    workers = {name: await start() for name in "ab"}
    for name, worker in workers.items():
        (tmp_path / name).write_text(name)
        await ask(worker, f"confine([Path({str(tmp_path / name)!r})], is_executor=True)")

    async def read(path: object) -> object:
        return await ask(workers["a"], f"Path({str(path)!r}).read_text()")

    assert await read(tmp_path / "a") == "a"
    assert await read(tmp_path / "b") == "PermissionError"
    for pid in (workers["b"].pid, find_zygote().pid, os.getpid()):
        assert await read(f"/proc/{pid}/mem") == "PermissionError"


@needs_landlock
async def test_forked_executor_starts_no_thread_before_it_is_confined(
    start: Start, tmp_path: Path
) -> None:
    first, second = (shutil.copytree(DEMO_DIRECTORY, tmp_path / name) for name in "ab")
    with trio.fail_after(120):
        async with open_executor("mlx", environment=llama_cpp_environment()) as executor:
            process = psutil.Process(executor.pid)
            assert COLD.items() <= process.environ().items()  # The kernel shows the zygote's.
            checked = trio.Event()
            executor.check(lambda _: checked.set())
            await checked.wait()
            assert process.num_threads() == 1
            await executor.describe(first)
            with pytest.raises(ExecutorError, match="Permission denied"):
                await executor.describe(second)
