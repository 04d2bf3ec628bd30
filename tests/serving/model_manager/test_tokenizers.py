from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.cluster.plans import Epoch, ModelPlan, Plan
from pxd.serving.model_manager.tokenizers import Tokenizers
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
