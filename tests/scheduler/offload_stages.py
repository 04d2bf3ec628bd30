"""Offloading stages that copy what they hold, as late as they may.

A copy reads and writes only when it is finished, so that a block or a slot that was given to
somebody else in the meantime shows as wrong content.
"""

from collections import deque
from collections.abc import Callable, Collection

from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import OffloadMode, StepLimits
from pxd.wire import BlockCopy, SampledToken
from tests.scheduler.configs import scheduler_config
from tests.scheduler.pipeline import Pipeline, SharingPipeline


class OffloadStage(Pipeline):
    """Slots hold the tokens of a block and all before it, which is what its KV depends on."""

    def __init__(self, capacity: int | None = None) -> None:
        super().__init__(capacity=capacity)
        self.slots: dict[int, tuple[int, ...]] = {}
        self.loaded = 0
        self.jobs: deque[tuple[BlockCopy, Callable[[Collection[int]], list[int]]]] = deque()

    def run(self, step: PlannedStep) -> list[SampledToken]:
        sampled = super().run(step)
        for copy, begin in ((step.store, self._store), (step.load, self._load)):
            if copy is not None:
                assert len(copy.blocks) == len(copy.slots) > 0
                assert len(set(copy.blocks)) == len(copy.blocks)
                self.jobs.append((copy, begin(copy)))
        return sampled

    def finish(self, broken: Collection[int] = ()) -> tuple[int, list[int]]:
        """Do the oldest copy, with slots `broken`; returns its event and the slots that failed."""
        copy, work = self.jobs.popleft()
        return copy.event, work(broken)

    def _store(self, copy: BlockCopy) -> Callable[[Collection[int]], list[int]]:
        places = [self.mirror.locate(block) for block in copy.blocks]

        def work(broken: Collection[int]) -> list[int]:
            failed = []
            for block, slot, place in zip(copy.blocks, copy.slots, places, strict=True):
                assert self.mirror.locate(block) == place
                held = self._until(place)
                if slot in broken or held is None:
                    failed.append(slot)
                else:
                    self.slots[slot] = held
            return failed

        return work

    def _until(self, place: tuple[int, int] | None) -> tuple[int, ...] | None:
        if place is None:
            return None
        piece, number = place
        end = (number + 1) * BLOCK_TOKENS
        held = tuple(self.pieces[piece][:end])
        assert len(held) == end, "only full blocks are stored"
        return held

    def _load(self, copy: BlockCopy) -> Callable[[Collection[int]], list[int]]:
        places = [self.mirror.locate(block) for block in copy.blocks]

        def work(broken: Collection[int]) -> list[int]:
            triples = list(zip(copy.blocks, copy.slots, places, strict=True))
            bad = {place[0] for _, slot, place in triples if place and slot in broken}
            for block, slot, place in triples:
                if place is None or place[0] not in self.open.values():
                    continue
                assert self.mirror.locate(block) == place
                if place[0] not in bad:
                    piece = self.pieces[place[0]]
                    assert len(piece) == place[1] * BLOCK_TOKENS
                    assert self.slots[slot][: len(piece)] == tuple(piece)
                    piece.extend(self.slots[slot][len(piece) :])
                    self.loaded += 1
            return sorted(set(copy.slots).intersection(broken))

        return work


class SharingTierStage(SharingPipeline):
    """Slots hold the tokens of a block. Those that are loaded are put in place when it is done."""

    def __init__(self, capacity: int) -> None:
        super().__init__(capacity)
        self.slots: dict[int, list[int]] = {}
        self.jobs: deque[tuple[BlockCopy, Callable[[Collection[int]], list[int]]]] = deque()

    def run(self, step: PlannedStep) -> list[SampledToken]:
        sampled = super().run(step)
        for copy, begin in ((step.store, self._store), (step.load, self._load)):
            if copy is not None:
                self.jobs.append((copy, begin(copy)))
        return sampled

    def finish(self, broken: Collection[int] = ()) -> tuple[int, list[int]]:
        """Do the oldest copy, with slots `broken`; returns its event and the slots that failed."""
        copy, work = self.jobs.popleft()
        return copy.event, work(broken)

    def _store(self, copy: BlockCopy) -> Callable[[Collection[int]], list[int]]:
        full = [self.tables.is_full(block) for block in copy.blocks]

        def work(broken: Collection[int]) -> list[int]:
            failed = []
            for block, slot, was_full in zip(copy.blocks, copy.slots, full, strict=True):
                if slot in broken or not was_full:
                    failed.append(slot)
                else:
                    self.slots[slot] = self.content[block][:]
            return failed

        return work

    def _load(self, copy: BlockCopy) -> Callable[[Collection[int]], list[int]]:
        owners = self.tables.owners(copy.blocks)

        def work(broken: Collection[int]) -> list[int]:
            triples = list(zip(copy.blocks, copy.slots, owners, strict=True))
            bad = {owner for _, slot, (owner, _) in triples if slot in broken}
            for block, slot, (owner, place) in triples:
                if owner in bad or owner is None or self.tables.owners([block])[0][0] != owner:
                    continue
                if self.open[owner] == place * BLOCK_TOKENS:
                    self.put(owner, self.open[owner], self.slots[slot])
            return sorted(set(copy.slots).intersection(broken))

        return work


class Stages:
    """A pipeline of `count` stages, of which the last one answers."""

    def __init__(self, count: int, capacity: int, *, shares: bool = False) -> None:
        make = SharingTierStage if shares else OffloadStage
        self.all = [make(capacity) for _ in range(count)]

    @property
    def ends(self) -> dict[int, int]:
        return self.all[-1].ends

    def run(self, step: PlannedStep, count: int | None = None) -> list[SampledToken]:
        """Run a step, on the first `count` stages only where that is given."""
        sampled: list[SampledToken] = []
        for stage in self.all[:count]:
            sampled = stage.run(step)
        return sampled


class Offloading:
    """A scheduler with its stages. Steps are done at once, copies when somebody says so."""

    def __init__(
        self,
        stages: int,
        blocks: int = 64,
        slots: int = 64,
        *,
        reports: bool = True,
        **options: object,
    ) -> None:
        """With `reports`, the stages have reported that their slots are empty."""
        config = scheduler_config(
            kv_tokens=blocks * BLOCK_TOKENS,
            stages=stages,
            offload_slots=slots,
            **options,  # type: ignore[arg-type]
        )
        self.scheduler = Scheduler(config)
        self.stages = Stages(stages, blocks)
        self.pool, self.offload = self.scheduler.kv_cache.pool, self.scheduler.kv_cache.offload
        for stage in range(stages if reports else 0):
            self.scheduler.kv_cache.offload.restore_slots(stage, {})
        self.answers: dict[int, list[int]] = {}
        self.steps: list[PlannedStep] = []
        self.allowed: OffloadMode = "all"

    def step(self) -> PlannedStep | None:
        step = self.scheduler.schedule(StepLimits(stores=self.allowed))
        if step is not None:
            self.steps.append(step)
            for result in self.scheduler.step_done(step.number, self.stages.run(step)):
                self.answers.setdefault(result.request_id, []).extend(result.tokens)
        return step

    def run(self) -> None:
        """Steps until there are none; no copy finishes."""
        while self.step() is not None:
            pass

    def finish(self, broken: Collection[int] = (), only: Collection[int] | None = None) -> None:
        """The oldest copy of every stage (or of `only`) is done; on the last, `broken` fails."""
        for number, stage in enumerate(self.stages.all):
            if stage.jobs and (only is None or number in only):
                last = stage is self.stages.all[-1]
                event, failed = stage.finish(broken if last else ())
                self.scheduler.copy_done(event, number, failed)

    def settle(self) -> None:
        """Steps and copies until there is nothing left to do."""
        self.run()
        while any(stage.jobs for stage in self.stages.all):
            self.finish()
            self.run()
        assert not self.offload.is_copying

    @property
    def loading(self) -> int:
        """Requests that wait for offloaded blocks."""
        return sum(sequence.is_loading_kv for sequence in self.scheduler._running.values())

    @property
    def stores(self) -> list[BlockCopy]:
        return [step.store for step in self.steps if step.store and not step.store.is_refresh]

    @property
    def loads(self) -> list[BlockCopy]:
        return [step.load for step in self.steps if step.load is not None]
