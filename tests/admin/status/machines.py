"""Makes the machines for which models are recommended."""

from pxd.cluster.records import Device, NodeRecord
from tests.serving.views import Member

GIB = 1 << 30


def machine(name: str, gib: int, bandwidth: float, executor: str = "mlx") -> Member:
    device = Device(
        kind="metal", tflops=8.0, bandwidth=bandwidth, executors=(executor,), offer=gib * GIB
    )
    return Member(NodeRecord(id=name, name=name, devices=(device,)))
