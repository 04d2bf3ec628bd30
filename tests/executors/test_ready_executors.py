"""Executor processes that are ready before their use, and what is remembered of models."""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest
import trio

from pxd.cluster.records import Device
from pxd.executors import ready_executors, worker_process
from pxd.executors.protocol import ExecutorError
from pxd.executors.ready_executors import ReadyExecutors
from pxd.executors.worker_process import WorkerExecutor
from pxd.planning.model import ExecutorRefusal
from pxd.store.importers.preview import preview
from tests.executors.fake_executor import fake_executor
from tests.models.files import write_model
from tests.models.gguf_files import write_gguf
from tests.support.tiny_models import save_tokenizer

DEADLINE_S = 240


@pytest.fixture
def model(tmp_path: Path) -> Path:
    save_tokenizer(write_model(tmp_path / "model"))
    return tmp_path / "model"


@pytest.fixture
def opened() -> list[WorkerExecutor]:
    return []


@pytest.fixture
def executors(
    nursery: trio.Nursery, tmp_path: Path, opened: list[WorkerExecutor]
) -> ReadyExecutors:
    def open_new(_kind: str, _device: int) -> WorkerExecutor:
        opened.append(fake_executor())
        return opened[-1]

    return ReadyExecutors([Device(executors=("mlx",))], open_new, tmp_path / "known", nursery)


async def test_prepared_process_is_reused_for_describe_and_the_first_stage(
    executors: ReadyExecutors, opened: list[WorkerExecutor], model: Path
) -> None:
    with trio.fail_after(DEADLINE_S):
        await executors.prepare()
        described = await executors.describe(model)
        async with executors.open(model, 0, "mlx") as executor:
            assert executor.pid == described.context
            async with executors.open(model, 0, "mlx") as another:
                assert another.pid != executor.pid
            assert len(opened) == 2
        assert await executor.wait_died() == "it was stopped"


async def test_spare_process_is_spawned_after_a_stage_ends(
    executors: ReadyExecutors,
    opened: list[WorkerExecutor],
    model: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ready_executors, "RESPAWN_DELAY_S", 0)
    with trio.fail_after(DEADLINE_S):
        async with executors.open(model, 0, "mlx"):
            pass
        while executors._spare is None:
            await trio.lowlevel.checkpoint()
        async with executors.open(model, 0, "mlx") as executor:
            assert opened[1:] == [executor]


async def test_describing_gguf_needs_llama_cpp_and_stops_the_other_spare(
    executors: ReadyExecutors, nursery: trio.Nursery, model: Path, tmp_path: Path
) -> None:
    opened: dict[tuple[str, int], WorkerExecutor] = {}

    def open_new(kind: str, device: int) -> WorkerExecutor:
        return opened.setdefault((kind, device), fake_executor())

    write_gguf(tmp_path / "a.gguf")
    devices = [Device(executors=("torch",)), Device(executors=("llama.cpp", "torch"))]
    both = ReadyExecutors(devices, open_new, tmp_path / "known", nursery)
    with trio.fail_after(DEADLINE_S), preview(tmp_path / "a.gguf") as gguf:
        with pytest.raises(ExecutorError, match=r"scripts/install llama\.cpp"):
            await executors.describe(gguf)
        assert not (await both.describe(model)).gguf
        assert (await both.describe(gguf)).gguf
        assert list(opened) == [("torch", 0), ("llama.cpp", None)]
        assert await opened["torch", 0].wait_died() == "it was stopped"


async def test_describe_process_is_not_reused_if_the_model_dir_was_replaced(
    executors: ReadyExecutors, model: Path, tmp_path: Path
) -> None:
    """Its sandbox holds the directory that it has seen, wherever that is now."""
    with trio.fail_after(DEADLINE_S):
        described = await executors.describe(model)
        shutil.copytree(model.rename(tmp_path / "old"), model)
        async with executors.open(model, 0, "mlx") as executor:
            assert executor.pid != described.context


async def test_a_model_is_described_again_when_its_files_or_the_libraries_have_changed(
    executors: ReadyExecutors, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with trio.fail_after(DEADLINE_S):
        first = await executors.describe(model)
        async with executors.open(model, 0, "mlx"):  # ends the process that could tell
            assert await executors.describe(model) == first
        save_tokenizer(model)
        (model / "chat_template.jinja").write_text("{{ messages }}")
        second = await executors.describe(model)
        assert second.context != first.context
        async with executors.open(model, 0, "mlx"):
            monkeypatch.setattr(ready_executors, "describe_versions", lambda _: "pxd 99")
            assert (await executors.describe(model)).context != second.context


async def test_describe_records_the_preferred_executors_error_as_a_refusal(
    nursery: trio.Nursery, model: Path, tmp_path: Path
) -> None:
    def open_new(kind: str, _device: int) -> WorkerExecutor:
        if kind == "sglang":
            raise ExecutorError("it is out of date")
        return fake_executor()

    executors = ReadyExecutors(
        [Device(executors=("sglang", "torch"))], open_new, tmp_path / "known", nursery
    )
    with trio.fail_after(DEADLINE_S):
        described = await executors.describe(model)
        assert described.refusals == (ExecutorRefusal("sglang", "it is out of date"),)
        with pytest.raises(ExecutorError, match="out of date"):
            async with executors.open(model, 0, "sglang"):
                pass
        async with executors.open(model, 0, "torch") as executor:
            assert executor.pid == described.context


async def test_a_process_that_failed_is_not_used_again(
    executors: ReadyExecutors,
    opened: list[WorkerExecutor],
    model: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with trio.fail_after(DEADLINE_S):
        with monkeypatch.context() as patch:
            patch.setattr(worker_process, "DESCRIBE_TIMEOUT_S", 0.0)
            with pytest.raises(ExecutorError, match="could not be described in 0 s"):
                await executors.describe(model)
        assert await opened[0].wait_died() == "it was stopped"
        assert (await executors.describe(model)).context == opened[1].pid


@pytest.mark.parametrize(
    ("cpu_share", "factor"), [(0, 1), (0.25, 4), (2, 1)], ids=["hung", "starved", "endless"]
)
async def test_describe_timeout_is_extended_for_a_cpu_starved_worker(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch, cpu_share: float, factor: int
) -> None:
    executor = WorkerExecutor([])
    monkeypatch.setattr(executor, "_enqueue", lambda *_: None)
    monkeypatch.setattr(executor, "_read_cpu_seconds", lambda: cpu_share * trio.current_time())
    with pytest.raises(ExecutorError, match="could not be described"):
        await executor.describe(Path())
    assert trio.current_time() == factor * worker_process.DESCRIBE_TIMEOUT_S


async def test_with_limited_memory_no_process_is_kept_beside_a_stage(
    nursery: trio.Nursery, opened: list[WorkerExecutor], model: Path, tmp_path: Path
) -> None:
    def open_new(_kind: str, _device: int) -> WorkerExecutor:
        opened.append(fake_executor())
        return opened[-1]

    executors = ReadyExecutors(
        [Device(executors=("mlx",))], open_new, tmp_path / "known", nursery, limited=True
    )
    before, meanwhile = (shutil.copytree(model, tmp_path / name) for name in "ab")
    borrowed = []

    @asynccontextmanager
    async def borrow() -> AsyncIterator[None]:
        borrowed.append(len(opened))
        yield

    with trio.fail_after(DEADLINE_S):
        await executors.describe(before, borrow_memory=borrow)
        async with executors.open(model, 0, "mlx"):
            await executors.describe(meanwhile, borrow_memory=borrow)
            assert [psutil.pid_exists(each.pid) for each in opened] == [False, True, False]
    assert borrowed == [2]


async def test_unused_spare_process_is_stopped_after_its_lifetime(
    executors: ReadyExecutors, opened: list[WorkerExecutor], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ready_executors, "SPARE_LIFETIME_S", 0.01)
    with trio.fail_after(DEADLINE_S):
        await executors.prepare()
        assert await opened[0].wait_died() == "it was stopped"
