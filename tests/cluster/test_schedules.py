"""Random schedules of faults: one leader, one view and one epoch in the quiet after each.

`scripts/check simulate faults` runs as many more as one likes, by the same seeds.
"""

import pytest

from tests.cluster.schedules import Schedule, try_schedule

pytestmark = pytest.mark.slow

EVER_FAILED = {
    39: "a plan that is about to change was taken for settled",
    90: "the same, after a join",
    135: "a node that comes back without its data has to be told of bans",
    225: "the same, and the banned node was taken in again",
    240: "a leader about to take another term was taken for settled",
    289: "a newcomer has to be told of bans",
    367: "the same, with an asymmetric partition",
    518: "the same",
    1334: "a slow node still told of the dead what it had been told long before",
    1513: "a slow node still answered what it had been asked long before",
    7111: "a slow node's old work took a ban back",
    7903: "a question begun after a freeze was put off by the length of the freeze",
    8636: "the same as 240",
    9148: "the same",
    10186: "what came by synchronisation was not passed on, and took its time to reach everybody",
}
RUNS = 15


@pytest.mark.parametrize("seed", EVER_FAILED)
def test_previously_failing_fault_schedule_seeds_pass(seed: int) -> None:
    assert try_schedule(seed).failure == ""


def test_random_faults_end_in_one_view() -> None:
    failures = {
        seed: outcome.failure
        for seed in range(10_000, 10_000 + RUNS)
        if (outcome := try_schedule(seed)).failure
    }
    assert failures == {}


def test_a_seed_is_always_the_same_schedule() -> None:
    assert try_schedule(7) == try_schedule(7)
    assert try_schedule(7).steps != try_schedule(8).steps


def test_schedule_flaw_detects_two_leaders_in_an_unhealed_partition() -> None:
    """What would have to hold is really looked at: a partition that never heals is a flaw."""
    schedule = Schedule(0)
    names = sorted(schedule.simulator.processes)
    schedule.simulator.run(10.0)
    assert schedule.flaw() == ""
    schedule.simulator.partition(names[:1], names[1:])
    schedule.simulator.run(30.0)
    assert "are in office" in schedule.flaw()
