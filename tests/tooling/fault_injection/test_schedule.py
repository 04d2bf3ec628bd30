"""The faults of scripts/check chaos depend only on the seed, and leave enough nodes to serve."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.checks.fault_injection.schedule import (
    CAPACITIES,
    CLUSTER_WIDE,
    EIGHTHS,
    KINDS,
    RULES,
    Fault,
    Kind,
    schedule,
)

SOME_KINDS = st.sets(st.sampled_from(KINDS))
NODES = st.sampled_from(sorted(CAPACITIES))
SECONDS = st.floats(0, 600)


@given(st.integers(), SECONDS, NODES, SOME_KINDS)
def test_scheduled_faults_obey_duration_overlap_and_capacity_rules(
    seed: int, seconds: float, nodes: int, kinds: set[Kind]
) -> None:
    capacities = CAPACITIES[nodes]
    faults = schedule(seed, seconds, capacities, EIGHTHS, kinds)
    assert list(faults) == sorted(faults, key=lambda fault: fault.at)
    for number, fault in enumerate(faults):
        shortest, longest = RULES[fault.kind].lasting
        assert fault.kind in kinds
        assert shortest <= fault.lasting <= longest
        assert fault.at + fault.lasting <= seconds
        assert bool(fault.indices) == (fault.kind not in CLUSTER_WIDE)
        going_on = [other for other in faults[:number] if other.over > fault.at]
        busy = [index for other in going_on for index in other.indices]
        assert not set(busy).intersection(fault.indices)
        out = [f for f in (*going_on, fault) if RULES[f.kind].out]
        gone = {index for other in out for index in other.indices}
        assert sum(c for index, c in enumerate(capacities) if index not in gone) >= EIGHTHS
        if RULES[fault.kind].alone:
            assert fault.kind not in [other.kind for other in going_on]


@given(st.integers(), SECONDS, NODES, SOME_KINDS)
def test_same_seed_gives_same_schedule_for_any_order_of_kinds(
    seed: int, seconds: float, nodes: int, kinds: set[Kind]
) -> None:
    def make(order: list[Kind]) -> tuple[Fault, ...]:
        return schedule(seed, seconds, CAPACITIES[nodes], EIGHTHS, order)

    assert make(sorted(kinds)) == make(sorted(kinds, reverse=True))


@pytest.mark.parametrize("nodes", CAPACITIES)
def test_long_schedule_covers_every_fault_kind_and_node(nodes: int) -> None:
    faults = schedule(1, 600, CAPACITIES[nodes], EIGHTHS, KINDS)
    assert {fault.kind for fault in faults} == set(KINDS)
    assert {index for fault in faults for index in fault.indices} == set(range(nodes))
    assert faults != schedule(2, 600, CAPACITIES[nodes], EIGHTHS, KINDS)


@pytest.mark.parametrize("nodes", CAPACITIES)
def test_the_capacities_suffice_for_two_pipelines(nodes: int) -> None:
    """And no node is too much for them."""
    capacities = CAPACITIES[nodes]
    assert len(capacities) == nodes
    sums = {0}
    for capacity in capacities:
        sums |= {capacity + some for some in sums}
    assert any(some >= EIGHTHS and sum(capacities) - some >= EIGHTHS for some in sums)
    assert sum(capacities) - max(capacities) >= EIGHTHS
