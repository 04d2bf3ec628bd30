"""Checkpoints under random faults: no wrong state is restored, no block leaks, nothing hangs."""

import random
from collections import deque

import pytest
from msgspec.structs import replace

from pxd.bounds import BACKGROUND_PRIORITY
from pxd.wire import BlockCopy
from tests.checks.checkpoints.pipeline import HOMES, CountingPipeline, Home
from tests.checks.checkpoints.texts import Ask, length
from tests.checks.checkpoints.workloads import build_events
from tests.support.markers import extended_except

pytestmark = pytest.mark.slow


class FaultyPipeline(CountingPipeline):
    """Loses steps, reports copies late or as failed, cancels, and resizes its memory and disk."""

    def __init__(self, home: Home, dice: random.Random) -> None:
        super().__init__(home)
        self._dice = dice
        self._unreported: deque[BlockCopy] = deque()

    def execute(self, sent) -> None:
        step = sent.planned
        scheduler = self.scheduler
        dice = self._dice
        if (step.rows or step.saves) and not (step.store or step.load) and dice.random() < 0.02:
            self.head.fail(sent.frame)
            return
        super().execute(sent)
        if dice.random() < 0.03 and not self.home.whole:
            capabilities = scheduler.config.capabilities
            scheduler.resize(replace(capabilities, host_checkpoints=dice.randint(1, 8)))
        if dice.random() < 0.02:
            scheduler.kv_cache.offload.set_room(dice.choice([0, 150, 5000]))
        if dice.random() < 0.02 and scheduler.request_ids:
            self.head.drop(dice.choice(scheduler.request_ids))
        while self._unreported and dice.random() < 0.3:
            self._report_oldest()

    def report(self, copy: BlockCopy) -> None:
        self._unreported.append(copy)

    def _report_oldest(self) -> None:
        copy = self._unreported.popleft()
        failed = [self._dice.choice(copy.slots)] if self._dice.random() < 0.1 else []
        self.head.finish_copy(copy.event, 0, failed)

    def run(self, until: float) -> None:
        super().run(until)
        while self._unreported:
            self._report_oldest()
            super().run(until)


# In 47, a request that has waited for another's prefix finds its checkpoint only on disk.
@pytest.mark.parametrize("seed", extended_except(range(400), *range(30), 47))
def test_checkpoints_survive_lost_steps_failed_copies_and_resizes(seed: int) -> None:
    dice = random.Random(seed)
    home = replace(
        dice.choice(HOMES),
        checkpoints=dice.choice([1, 2, 4]),
        tokens=40_000,
        stages=dice.randint(1, 3),
        state_blocks=dice.choice([3, 20, 80]),
        slots=dice.choice([300, 5000]),
    )
    workload = dice.choice(["family", "edits, regenerate", "subagents", "agent and family"])
    asks = []
    for _, event in build_events(workload, seed)[:24]:
        for ask in event:
            if isinstance(ask, Ask) and length(ask.prompt) < 30_000:
                asks += [ask] * dice.choice([1, 1, 1, 2])
    if seed % 3 == 0:
        asks[::2] = (ask._replace(priority=BACKGROUND_PRIORITY) for ask in asks[::2])
    size = dice.randint(1, 4)
    groups = [asks[first : first + size] for first in range(0, len(asks), size)]
    FaultyPipeline(home, dice).play((dice.choice([0, 5, 700]), group) for group in groups)
