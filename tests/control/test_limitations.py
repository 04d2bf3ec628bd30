import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.admin.status.limitations import list_limitations
from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.planning.machines import find_machine
from tests.control.leader import Leader, Models, description


@pytest.mark.parametrize(
    ("machine", "kv_bits", "is_slow"),
    [("cpu", 8, True), ("cpu", 16, False), ("rtx-4090", 8, False)],
)
async def test_list_limitations_warns_of_8_bit_kv_only_on_a_cpu(
    machine: str, kv_bits: int, is_slow: bool, clock: MockClock
) -> None:
    leader = Leader(Models(lambda: replace(description(), gguf=True)), a=1)
    leader.record("a", devices=make_hypothetical_node("a", find_machine(machine)).devices)
    leader.ask(kv_bits=kv_bits)
    await leader.run_for(60)
    assert leader.model().pipelines
    notes = list_limitations(leader.model(), leader.cluster.members)
    assert any("`pxd set sums --kv-bits 16`" in note for note in notes) == is_slow
