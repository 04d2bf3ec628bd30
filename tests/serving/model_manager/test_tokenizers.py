from pathlib import Path
from unittest.mock import AsyncMock, Mock

import trio
from trio.testing import wait_all_tasks_blocked

from pxd.cluster.records import ModelOnDisk
from pxd.serving.model_manager.tokenizers import Tokenizers
from tests.serving.views import choose, view


async def test_a_pinned_model_with_files_gets_its_tokenizer_before_any_plan(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    cluster = view("a")
    cluster.update(models=(ModelOnDisk("here", layers=6, layer_ranges=((0, 3),)),))
    choose(cluster, "here", "nowhere")
    is_started = trio.Event()

    async def run(task_status: trio.TaskStatus) -> None:
        task_status.started()
        is_started.set()

    process = Mock(run=run)
    store = Mock(metadata=AsyncMock(return_value=tmp_path))
    pool = AsyncMock(open=Mock(return_value=process))
    nursery.start_soon(Tokenizers(cluster, store, pool, nursery).run)
    with trio.fail_after(30):
        await is_started.wait()
    assert {call.args[0] for call in store.metadata.call_args_list} == {"here"}
    for pinned in (["here"], []):
        await wait_all_tasks_blocked()
        choose(cluster, *pinned)
        cluster.changed.notify()
        await wait_all_tasks_blocked()
        assert process.stop.called == (not pinned)
