"""The wiring, as far as it can be seen without a cluster."""

from pathlib import Path

import pytest
import trio

from pxd import identity
from pxd.cluster.records import Device
from pxd.daemon.node import Node
from pxd.daemon.node_platform import make_local_platform
from pxd.daemon.startup import load_identity
from pxd.executors.ready_executors import ReadyExecutors
from pxd.executors.worker_process import open_executor
from pxd.settings import Settings


async def test_persist_failure_is_reported_as_node_problem_until_a_write_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery
) -> None:
    settings = Settings(data_dir=tmp_path, name="anna", mdns=False)
    executors = ReadyExecutors(
        [Device(executors=("mlx",))], lambda kind, _: open_executor(kind), tmp_path, nursery
    )
    device = Device(executors=("mlx",))
    stored = load_identity(settings)
    platform = make_local_platform(settings, stored, [device], executors, "pxd start")
    node = Node(settings, stored, platform, nursery)
    node.cluster.report_problem("audit", "plan 1.1@x: it makes less of its objective")
    write = identity.write_state

    def full(path: Path, state: identity.NodeState) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(identity, "write_state", full)
    with pytest.raises(OSError, match="No space left"):
        await node._persist(1, 5)
    problem = f"objective; cannot write to {tmp_path}: No space left on device"
    assert problem in node.gossip.record.problem
    monkeypatch.setattr(identity, "write_state", write)
    await node._persist(1, 5)
    assert node.gossip.record.problem == "plan 1.1@x: it makes less of its objective"
    assert identity.read_state(settings.files.state).term == 5
