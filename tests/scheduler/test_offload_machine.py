"""KV offloading under any order of events: everybody gets the right answer, and nothing leaks."""

from collections.abc import Collection

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, rule

from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.scheduler_config import OffloadMode, StepLimits
from tests.scheduler.configs import scheduler_config
from tests.scheduler.failed_steps import fail_step
from tests.scheduler.offload_stages import Stages
from tests.scheduler.state_machine import SchedulerMachine

pytestmark = pytest.mark.slow


class OffloadMachine(SchedulerMachine):
    """Stages finish their copies in order, each in its own time, and now and then fail one."""

    @initialize(
        blocks=st.integers(5, 8),
        stages=st.integers(1, 3),
        slots=st.sampled_from([3, 16]),
        chunk=st.sampled_from([7, 64, 512]),
        budget=st.sampled_from([64, 700]),
        shares=st.booleans(),
    )
    def begin(self, blocks, stages, slots, chunk, budget, shares) -> None:
        self.begin_with(
            scheduler_config(
                kv_tokens=blocks * BLOCK_TOKENS,
                max_in_flight=stages,
                prefill_chunk=chunk,
                step_tokens=budget,
                max_running=5,
                stages=stages,
                offload_slots=slots,
                shares_blocks=shares,
            ),
            Stages(stages, blocks, shares=shares),
        )
        self.offload = self.scheduler.kv_cache.offload
        for stage in range(stages):
            self.scheduler.kv_cache.offload.restore_slots(stage, {})

    @rule(family=st.integers(0, 2), shared=st.sampled_from([128, 192]), new=st.integers(1, 40))
    def a_family_comes_back(self, family: int, shared: int, new: int) -> None:
        self.somebody_asks(family, shared, 1, new, None, 0, "a", None, False, [new % 2] * 4)

    @rule(stores=st.sampled_from(["all", "all-now"]), room=st.sampled_from([2, 16]))
    def the_disk_or_the_urgency_changes(self, stores: OffloadMode, room: int) -> None:
        self.scheduler.limits = StepLimits(stores=stores)
        self.offload.set_room(room)

    @rule()
    def all_goes_well_for_a_while(self) -> None:
        for _ in range(40):
            self.steps_are_sent(2)
            if not self.something_happens():
                return

    @rule()
    def the_device_is_needed_for_something_else(self) -> None:
        pool = self.scheduler.kv_cache.pool
        pool.release(pool.allocate(pool.num_free))

    @rule()
    def a_prefix_goes_and_comes_back(self) -> None:
        self.all_goes_well_for_a_while()
        self.the_device_is_needed_for_something_else()
        self.a_family_comes_back(0, 192, 3)
        self.steps_are_sent(2)

    @rule(stage=st.integers(0, 2), fails=st.sampled_from([(), (), (), range(4)]))
    def a_copy_is_done(self, stage: int, fails: Collection[int]) -> None:
        stages = self.pipeline.all
        number = stage % len(stages)
        if stages[number].jobs:
            event, failed = stages[number].finish(fails)
            self.scheduler.copy_done(event, number, failed)

    @rule(reached=st.integers(0, 2))
    def a_step_does_not_reach_all_stages(self, reached: int) -> None:
        step = None if self.scheduler.kv_cache.unsent_moves else self.scheduler.schedule()
        if step is None:
            return
        self.check_limits(step)
        self.pipeline.run(self.vision.merge(step), min(reached, len(self.pipeline.all) - 1))
        for lost in fail_step(self.scheduler, step.number):
            assert lost not in self.ended
            self.ended[lost] = "failed"

    @invariant()
    def slots_are_counted(self) -> None:
        if hasattr(self, "scheduler"):
            slots = self.offload.slots
            assert slots.num_free + slots.num_used == slots.capacity
            if not self.offload.is_copying:
                assert slots.num_used == 0

    def something_happens(self) -> bool:
        for number, stage in enumerate(self.pipeline.all):
            if stage.jobs:
                self.scheduler.copy_done(stage.finish()[0], number)
                return True
        if super().something_happens():
            return True
        if self.offload.is_copying:
            # What was lost with the very last step goes out with somebody else's.
            self.somebody_asks(9, 0, 1, 1, None, 0, "a", None, scored=False, contents=[])
            return True
        return False


OffloadMachine.TestCase.settings = settings(stateful_step_count=40)
TestTierMachine = OffloadMachine.TestCase
