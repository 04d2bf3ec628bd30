from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.cluster.plans import Epoch, ModelPlan, Plan
from pxd.serving.model_manager.tokenizers import Tokenizers
from pxd.serving.requests.model_loader import ModelLoader
from pxd.settings import Settings
from tests.serving.views import choose, view
from tests.support.specs import spec


async def test_a_pinned_model_with_files_gets_its_tokenizer_before_any_plan(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    cluster = view("a")
    cluster.update(models=(ModelOnDisk("here", num_layers=6, layer_ranges=((0, 3),)),))
    choose(cluster, "here", "nowhere")
    is_started = trio.Event()

    async def run(task_status: trio.TaskStatus) -> None:
        task_status.started()
        is_started.set()

    process = Mock(run=run)
    store = Mock(metadata=AsyncMock(return_value=tmp_path))
    nursery.start_soon(Tokenizers(cluster, store, Mock(return_value=process), nursery).run)
    with trio.fail_after(30):
        await is_started.wait()
    assert {call.args[0] for call in store.metadata.call_args_list} == {"here"}
    for pinned in (["here"], []):
        await wait_all_tasks_blocked()
        choose(cluster, *pinned)
        cluster.changed.notify()
        await wait_all_tasks_blocked()
        assert not process.stop.called
    store.revision.return_value = ""
    cluster.changed.notify()
    await wait_all_tasks_blocked()
    assert process.stop.called


@pytest.mark.parametrize(
    ("memory_setting", "last_loaded", "kept"),
    [
        pytest.param(0, "", "ac", id="two-latest"),
        pytest.param(0, "d", "ac", id="beside-a-model"),
        pytest.param(1 << 30, "", "a", id="memory-limit"),
        pytest.param(1 << 30, "d", "", id="memory-limit-beside-a-model"),
    ],
)
async def test_tokenizers_of_the_latest_unloaded_models_stay_if_memory_allows(
    nursery: trio.Nursery, tmp_path: Path, memory_setting: int, last_loaded: str, kept: str
) -> None:
    async def run(task_status: trio.TaskStatus) -> None:
        task_status.started()

    cluster = view("a")
    cluster.update(memory_setting_bytes=memory_setting)
    store = Mock(metadata=AsyncMock(return_value=tmp_path))
    tokenizers = Tokenizers(cluster, store, lambda *_, **__: Mock(run=run), nursery)
    processes = {name: await tokenizers.tokenizer(name) for name in "abc"}
    nursery.start_soon(tokenizers.run)
    for loaded in ("abc", "ac", "a", last_loaded):
        models = tuple(ModelPlan(name=name, spec=spec()) for name in loaded)
        cluster.plan = Plan(Epoch(1, "a", 1), models)
        cluster.changed.notify()
        await wait_all_tasks_blocked()
    assert {name for name in processes if not processes[name].stop.called} == set(kept)


@pytest.mark.parametrize(
    ("change", "num_built"), [("none", 1), ("new-file", 2), ("memory-limit", 2), ("too-late", 2)]
)
async def test_the_process_that_checked_a_template_serves_the_model(
    nursery: trio.Nursery,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    change: str,
    num_built: int,
) -> None:
    async def run(task_status: trio.TaskStatus) -> None:
        task_status.started()

    built = []

    def build(_name: str, path: Path, **_: object) -> Mock:
        built.append(Mock(run=run, path=path, check_template=AsyncMock()))
        return built[-1]

    if change == "too-late":
        monkeypatch.setattr("pxd.serving.model_manager.tokenizers.KEEP_AFTER_CHECK_S", 0)
    (tmp_path / ".pxd").mkdir()
    cluster = view("a")
    cluster.update(memory_setting_bytes=1 << 30 if change == "memory-limit" else 0)
    tokenizers = Tokenizers(
        cluster, Mock(metadata=AsyncMock(return_value=tmp_path)), build, nursery
    )
    await tokenizers.check_template(tmp_path)
    if change == "new-file":  # The first process's sandbox does not allow it.
        (tmp_path / "mmproj.gguf").symlink_to(__file__)
    await wait_all_tasks_blocked()
    assert await tokenizers.tokenizer("m") is built[-1]
    await tokenizers.check_template(tmp_path)
    assert [process.stop.called for process in built] == [True] * (num_built - 1) + [False]


async def test_a_request_that_waits_for_the_first_plan_starts_its_tokenizer(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    is_started = trio.Event()

    async def run(task_status: trio.TaskStatus) -> None:
        task_status.started()
        is_started.set()

    cluster = view("a")
    store = Mock(metadata=AsyncMock(return_value=tmp_path), revision={"here": "r", "no": ""}.get)
    tokenizers = Tokenizers(cluster, store, Mock(return_value=Mock(run=run)), nursery)
    loader = ModelLoader(cluster, Settings(data_dir=tmp_path, name="a"), tokenizers.expect)
    for name in ("no", "here"):
        nursery.start_soon(loader.find, name)
    with trio.fail_after(30):
        await is_started.wait()
    assert {call.args[0] for call in store.metadata.call_args_list} == {"here"}
