"""Copies are made within a node's memory and disk."""

import shutil
import sys
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from pxd.cluster.plans import Epoch, ModelPlan, PipelinePlan, Plan, StagePlan
from pxd.cluster.records import Device, NodeRecord
from pxd.models import DEMO_DIRECTORY
from pxd.models.errors import DiskFull, MergeError
from pxd.models.lora.merge_protocol import MergeJob
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager import helper_processes
from pxd.serving.model_manager.helper_processes import HelperProcesses
from tests.models.adapters import write_mlx
from tests.serving.views import Member, view

MIB = 1 << 20
WORKER = """
import socket, sys, time
from pxd.models.lora.merge_protocol import *
from pxd.machine.process.worker_socket import FrameSocket
frames = FrameSocket(socket.socket(fileno=int(sys.argv[1])), daemon_message_decoder)
frames.receive()
frames.send(ResourceRequest(1000, {memory}))
frames.send(MergeProgress(frames.receive()[0].num_threads / 1000))
taken = b"x" * {takes}
while taken:
    time.sleep(1)
{ending}
time.sleep(600)  # A slow exit.
"""


def node(offer: int) -> Cluster:
    device = Device(kind="cpu", name="", memory=offer, tflops=1, bandwidth=1, executors=("mlx",))
    record = NodeRecord(id="a", name="a", devices=(replace(device, offer=offer),))
    return view("a", {"a": Member(record)})


@pytest.fixture
def threads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Runs a process that reports its number of threads as its progress."""
    monkeypatch.setattr(helper_processes, "_count_cores", lambda: 8)

    async def run(
        own: HelperProcesses,
        memory: int = 0,
        takes: int = 0,
        ending: str = "frames.send(MergeDone())",
    ) -> int:
        code = WORKER.format(memory=memory, takes=takes, ending=ending)
        monkeypatch.setattr(helper_processes, "WORKER_COMMAND", (sys.executable, "-c", code))
        seen: list[float] = []
        await own.merge(MergeJob("", str(tmp_path / "copy"), ""), "copying", seen.append)
        return round(1000 * seen[0])

    return run


async def test_merge_thread_count_is_limited_by_cores_and_memory(threads) -> None:
    assert await threads(HelperProcesses(node(1000 * MIB), has_memory_limit=True)) == 8
    cluster = node(200 * MIB)
    assert await threads(HelperProcesses(cluster, has_memory_limit=True), memory=100 * MIB) == 2
    assert cluster.record.copy_bytes == 0
    with pytest.raises(MergeError, match=r"copying failed: .* 2\d\d MiB .* got 200 MiB"):
        await threads(HelperProcesses(cluster, has_memory_limit=True), memory=180 * MIB)


async def test_merge_process_exceeding_memory_limit_is_killed(threads) -> None:
    with pytest.raises(MergeError, match="raise that limit"):
        await threads(HelperProcesses(node(60 * MIB), has_memory_limit=True), takes=70 * MIB)


async def test_merge_fails_if_kv_caches_do_not_shrink_in_time(
    threads, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(helper_processes, "SHRINK_TIMEOUT_S", 0.01)
    cluster, claimed = node(500 * MIB), []
    pipeline = PipelinePlan("p", (StagePlan("a", 0, 1, 200 * MIB),))
    cluster.plan = Plan(Epoch(1, "a", 1), (ModelPlan(name="m", pipelines=(pipeline,)),))

    async def shrunk() -> None:
        claimed.append(cluster.record.copy_bytes)
        await trio.sleep_forever()

    with pytest.raises(MergeError, match="running requests are using the memory"):
        await threads(HelperProcesses(cluster, shrunk, has_memory_limit=True))
    assert claimed == [300 * MIB]


async def test_borrow_memory_proceeds_if_kv_caches_do_not_shrink_in_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(helper_processes, "BORROW_TIMEOUT_S", 0.01)
    cluster = node(500 * MIB)
    own = HelperProcesses(cluster, trio.sleep_forever, has_memory_limit=True)
    async with own.borrow_memory(300 * MIB), own.borrow_memory(MIB):
        assert cluster.record.copy_bytes == 300 * MIB
    assert cluster.record.copy_bytes == 0


@pytest.mark.slow
async def test_merge_raises_disk_full_before_writing_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    adapter = write_mlx(tmp_path / "adapter", DEMO_DIRECTORY)
    job = MergeJob(str(DEMO_DIRECTORY), str(tmp_path / "copy"), str(adapter))
    usage = shutil.disk_usage(tmp_path)._replace(free=100_000)
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage)
    with pytest.raises(DiskFull, match="no space left for the copy: it needs"):
        await HelperProcesses(view("a")).merge(job, "merging", print)
    assert not (tmp_path / "copy/model.safetensors").exists()


async def test_slow_exit_is_not_taken_for_a_lack_of_memory(threads, monkeypatch):
    monkeypatch.setattr(helper_processes, "REAP_TIMEOUT_S", 0.01)
    assert await threads(HelperProcesses(view("a"))) > 0
    with pytest.raises(MergeError, match="failed: it stopped responding"):
        await threads(HelperProcesses(view("a")), ending="import os; os.close(int(sys.argv[1]))")
