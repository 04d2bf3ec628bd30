"""What serves after a partition has healed."""

from pxd.cluster.membership.member_list import Member
from pxd.cluster.model_choice import ModelChoice
from pxd.cluster.records import Device, NodeRecord
from tests.control.histories import GIB, History


def add_machine(cluster: History, name: str, speed: int) -> None:
    device = Device(tflops=speed, bandwidth=20 * speed, offer=6 * GIB)
    record = NodeRecord(id=name, name=name, devices=(device,))
    cluster.members[name] = Member(record, "alive", cluster.now, 0)


def test_slow_replica_is_not_taken_for_a_temporary_pipeline() -> None:
    cluster = History()
    add_machine(cluster, "a", speed=10)
    add_machine(cluster, "b", speed=1)
    cluster.choice = ModelChoice(("red",))
    cluster.settings = cluster.settings.with_changes(0.0, "red", {"replicas": 2}, {})
    cluster.pass_time(200)
    replicas = set(cluster.plan.model("red").placements)
    assert len(replicas) == 2

    away = cluster.split_off("b", leads=False)
    cluster.pass_time(20)
    away.pass_time(20)
    assert away.plan.lacks_of("red") == ("speed",)
    add_machine(cluster, "c", speed=2)  # A replica that is planned anew would go there.
    cluster.rejoin("b", away, leads=False)
    assert set(cluster.plan.model("red").placements) == replicas
