"""Images in the scheduler. `test_scheduler_machine.py` tries them in any order of events."""

from collections.abc import Sequence

import pytest

from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.blocks import BLOCK_TOKENS, BlockHashes
from pxd.scheduler.state_checkpoints import move_out_of_images
from pxd.wire import ImageSpan, SampledToken
from tests.scheduler.configs import scheduler_config
from tests.scheduler.failed_steps import fail_step
from tests.scheduler.pipeline import (
    LimitedScheduler,
    SharingPipeline,
    VisionStage,
    answer,
    image,
    request,
    seen,
)

BLOCKS, NEW = 256, 3


class System:
    def __init__(self, **config: int) -> None:
        config = {"image_cache_bytes": 1000, **config}
        self.scheduler = LimitedScheduler(
            scheduler_config(kv_tokens=BLOCKS * BLOCK_TOKENS, shares_blocks=True, **config)
        )
        self.vision, self.stages = VisionStage(self.scheduler), SharingPipeline(BLOCKS)
        self.steps: list[PlannedStep] = []
        self.expected: dict[int, list[int]] = {}
        self.answers: dict[int, list[int]] = {}
        self.cached: dict[int, int] = {}
        self.peak = 0

    def ask(self, length: int, images: Sequence[ImageSpan] = (), **more: object) -> int:
        number = len(self.expected)
        self.scheduler.add(request(number, [1] * length, NEW, images=tuple(images), **more))
        self.expected[number] = answer(seen([1] * length, images), NEW)
        self.answers[number] = []
        return number

    def step(self) -> bool:
        step = self.scheduler.schedule()
        if step is not None:
            self.steps.append(step)
            sampled = self.stages.run(self.vision.merge(step))
            for result in self.scheduler.step_done(step.number, sampled):
                self.answers[result.request_id] += result.tokens
                self.cached.setdefault(result.request_id, result.num_cached_tokens)
        self.vision.begin()
        return step is not None

    def finish(self) -> None:
        """Run all to their ends, with an encoder that is faster than the steps."""
        while self.vision.finish() | self.step() or self.vision.job:
            self.peak = max(self.peak, sum(map(len, self.vision.encoded.values())))
        assert self.answers == self.expected


def test_image_changes_block_hashes_from_its_first_block_onward() -> None:
    def hashes(*images: ImageSpan) -> list[bytes]:
        return BlockHashes(b"m", 4, images=images).hash_prefix([1] * 12, 3)

    others = [(), [image(7, 3, 2)], [image(6, 4, 1)], [ImageSpan(7, 3, b"\1" * 32, 1, 3)]]
    found = [hashes(image(7, 3, 1)), *(hashes(*each) for each in others)]
    assert [len(set(column)) for column in zip(*found, strict=True)] == [1, 5, 5]
    assert hashes(image(8, 2, 1))[:2] == hashes()[:2]


def test_image_encoding_blocks_neither_earlier_text_nor_other_requests() -> None:
    system = System()
    waiting = system.ask(60, [image(20, 30, 1)], tenant="a")
    other = system.ask(10, tenant="b")
    while system.step():
        pass
    assert system.answers == {waiting: [], other: system.expected[other]}
    assert system.stages.open[waiting] == 20
    assert system.scheduler.awaited_image(waiting) == 1
    system.finish()


@pytest.mark.parametrize("bidirectional", [False, True])
def test_repeated_image_is_not_reencoded_unless_cache_salt_differs(bidirectional: bool) -> None:
    system, first = System(), image(10, 100, 1, bidirectional=bidirectional)
    for length, images, salt in [
        (115, [first], b""),
        (140, [first], b""),
        (115, [image(10, 100, 2, bidirectional=bidirectional)], b""),
        (115, [first], b"salt"),
    ]:
        system.ask(length, images, cache_salt=salt)
        system.finish()
    assert system.cached == {0: 0, 1: 115, 2: 10, 3: 0}
    assert system.vision.done == [(0, 0), (2, 0), (3, 0)]


def test_an_image_in_the_cached_prefix_needs_no_encoding() -> None:
    system, images = System(image_cache_bytes=0), [image(5, 50, 1), image(70, 50, 2)]
    for _ in range(3):
        system.ask(130, images)
    system.finish()
    system.ask(190, [*images, image(135, 50, 3)])
    system.finish()
    assert system.vision.done == [(0, 0), (0, 1), (3, 2)]


@pytest.mark.parametrize(("capacity", "peak"), [(0, 40), (100, 120)])
def test_many_images_take_bounded_memory_and_are_encoded_once(capacity: int, peak: int) -> None:
    system = System(image_cache_bytes=capacity, step_tokens=30)
    for first in (0, 100):
        system.ask(41 * 30 + 1, [image(41 * n, 40, first + n) for n in range(30)])
    system.finish()
    assert (system.peak, len(system.vision.done)) == (peak, 60)


def test_image_encoding_is_round_robin_by_tenant_then_client() -> None:
    system = System()
    for number, (tenant, client) in enumerate(["ax", "ax", "ay", "bz"]):
        images = [image(10 * n, 5, 10 * number + n) for n in range(4)]
        system.ask(50, images, tenant=tenant, client=client)
    system.finish()
    assert [number for number, _ in system.vision.done[:8]] == [0, 3, 2, 3, 1, 3, 2, 3]


def test_a_step_has_at_most_one_bidirectional_image_beyond_its_budget() -> None:
    system = System(step_tokens=16)
    for number in range(3):
        system.ask(205, [image(n, 100, number, bidirectional=True) for n in (1, 101)])
    system.finish()
    assert 100 <= max(len(step.tokens) for step in system.steps) <= 102


def test_a_bidirectional_image_that_never_fits_into_memory_fails() -> None:
    system = System()
    scheduler, number = system.scheduler, system.ask(110, [image(0, 100, 1, bidirectional=True)])
    assert not system.step()
    system.vision.finish()
    ended: list[int] = []
    for _ in range(10):
        if step := scheduler.schedule():
            ended += fail_step(scheduler, step.number, out_of_memory=True)
    assert ended == [number]


def test_move_out_of_images_drops_a_checkpoint_that_lands_in_the_first_block() -> None:
    images = [image(5, 256, 1, bidirectional=True)]
    assert move_out_of_images([256, 300], images, start=0) == [300]


def test_state_is_saved_before_a_bidirectional_image_instead_of_inside() -> None:
    system = System(state_blocks=1)
    system.ask(450, [image(n, 150, 1, bidirectional=True) for n in (140, 299)])
    saves, scheduler = [], system.scheduler
    while scheduler.request_ids:
        if step := scheduler.schedule():
            system.vision.merge(step)
            saves += [save.position for save in step.saves]
            ends = [
                (row.request_id, row.position + row.num_tokens)
                for row in step.rows
                if row.num_samples
            ]
            scheduler.step_done(step.number, [SampledToken(*end, 1) for end in ends])
        system.vision.begin()
        assert system.vision.finish() or step
    assert saves == [140, 299, 449]
