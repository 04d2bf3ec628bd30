"""The rules of KV offloading, with 1, 2 and 3 stages that copy."""

from typing import Any

import pytest

import pxd.scheduler.kv_cache
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.scheduler_config import OffloadMode
from pxd.scheduler.slot_pool import label_block
from tests.scheduler.failed_steps import fail_step
from tests.scheduler.offload_stages import Offloading
from tests.scheduler.pipeline import answer, request


@pytest.fixture(params=[1, 2, 3])
def stages(request: pytest.FixtureRequest) -> int:
    return request.param  # type: ignore[no-any-return]


def prompt(family: int, blocks: int, tail: int = 0) -> list[int]:
    """`blocks` full blocks of a family, and one token more."""
    return [family * 10_000 + i for i in range(blocks * BLOCK_TOKENS)] + [tail]


def ask(system: Offloading, number: int, tokens: list[int], new: int = 1, **more: Any) -> None:
    system.scheduler.add(request(number, tokens, new, **more))


def evict_everything(system: Offloading, number: int) -> None:
    """Another request needs every block that there is."""
    tokens = [number + 500_000] * (system.pool.capacity * BLOCK_TOKENS - 1)
    ask(system, number, tokens)
    system.settle()
    assert system.answers[number] == answer(tokens, 1)


def is_at_rest(system: Offloading) -> bool:
    """Nobody holds anything, and nothing is missing."""
    assert not system.scheduler.request_ids
    return system.pool.num_used == system.offload.slots.num_used == 0


def names(system: Offloading, tokens: list[int]) -> list[bytes]:
    return system.scheduler.kv_cache.hashes(b"").hash_prefix(tokens, len(tokens) // BLOCK_TOKENS)


def test_hit_on_offloaded_prefix_is_loaded_by_the_next_step(stages: int) -> None:
    system = Offloading(stages, blocks=7, slots=32)
    ask(system, 0, prompt(1, 2))
    system.settle()
    evict_everything(system, 1)
    assert system.pool.block_of(names(system, prompt(1, 2))[0]) is None
    ask(system, 2, prompt(1, 2, tail=8), new=3)
    step = system.step()
    assert step is not None
    assert step.load is not None
    assert list(step.load.slots) == system.offload.find(names(system, prompt(1, 2)))
    assert list(step.load.blocks) == list(step.new_blocks[0].blocks[:2])
    assert not step.rows
    assert (system.loading, system.scheduler.num_running) == (1, 1)
    system.settle()
    assert system.answers[2] == answer(prompt(1, 2, tail=8), 3)
    assert next(r.position for s in system.steps for r in s.rows if r.request_id == 2) == 128
    assert [stage.loaded for stage in system.stages.all] == [2] * stages
    assert is_at_rest(system)


def test_new_blocks_are_stored_only_when_scheduler_is_idle(stages: int) -> None:
    system = Offloading(stages, blocks=7, step_tokens=7 * BLOCK_TOKENS)
    ask(system, 0, prompt(1, 2), new=20)
    while 0 in system.scheduler.request_ids:
        step = system.step()
        assert step is not None
        assert step.store is None
    empty = system.step()
    assert empty is not None
    assert not empty.rows
    assert empty.store is not None
    assert len(empty.store.blocks) == len(empty.store.slots) == 2
    assert system.offload.slots.num_used == system.pool.num_used == 2
    system.settle()
    assert len(system.stores) == 1
    assert is_at_rest(system)


def test_blocks_are_stored_in_bounded_batches_one_at_a_time(stages: int) -> None:
    system = Offloading(stages, blocks=256, slot_bytes=2 << 20)
    ask(system, 0, prompt(1, 40))
    system.run()
    assert len(system.stores) == 1, "blocks must not pile up in memory while the disk is slow"
    system.settle()
    assert [len(store.blocks) for store in system.stores] == [16, 16, 8]


def test_the_latest_conversation_is_stored_first_and_kept_longest(stages: int) -> None:
    system = Offloading(stages, slots=5)
    system.allowed = "evicted"
    for number in (1, 2):
        ask(system, number, prompt(number, 3))
        system.settle()
    system.allowed = "all"
    system.settle()
    earlier, latest = names(system, prompt(1, 3)), names(system, prompt(2, 3))
    assert [store.hashes for store in system.stores] == [(*latest, *earlier[:2])]
    assert [each for _, each in system.offload.slots.next_evicted(2)] == [earlier[1], earlier[0]]
    assert not system.offload.is_pending


@pytest.mark.parametrize(("uses", "allowed"), [(1, "evicted"), (2, "evicted"), (2, "nothing")])
def test_offload_mode_evicted_stores_only_reused_blocks(uses: int, allowed: OffloadMode) -> None:
    system = Offloading(1, blocks=7)
    system.allowed = allowed
    for number in range(uses):
        ask(system, number, prompt(1, 2))
        system.settle()
    evict_everything(system, 9)
    stored = {each for store in system.stores for each in store.hashes}
    assert stored == (
        {*names(system, prompt(1, 2))} if (uses, allowed) == (2, "evicted") else set()
    )


def test_requests_stay_queued_during_session_announcement_step() -> None:
    system = Offloading(1, reports=False)
    system.scheduler.announce_session()
    ask(system, 0, prompt(1, 2))
    assert system.step()
    assert system.scheduler.waiting_ids == [0]


def test_new_session_loads_only_slots_restored_by_all_stages(stages: int) -> None:
    old = Offloading(stages, blocks=256)
    ask(old, 0, prompt(1, 3))
    old.settle()
    [store] = old.stores
    system = Offloading(stages, reports=False)
    ask(system, 0, prompt(2, 3))
    system.settle()
    assert not system.stores, "the stages have not reported yet what they have"
    for number, stage in enumerate(system.stages.all):
        stage.slots = old.stages.all[number].slots
        kept = 2 if number == stages - 1 else 3
        names = dict(zip(store.slots[:kept], map(label_block, store.hashes), strict=False))
        system.scheduler.kv_cache.offload.restore_slots(number, names)
    ask(system, 1, prompt(1, 3), new=2)
    system.settle()
    assert system.answers[1] == answer(prompt(1, 3), 2)
    assert [load.hashes for load in system.loads] == [store.hashes[:2]]
    assert is_at_rest(system)


def test_slots_of_another_pipeline_are_overwritten_last_and_the_oldest_first() -> None:
    system = Offloading(2, slots=6, reports=False)
    system.offload.restore_slots(0, {0: b"a" * 32})
    system.offload.restore_slots(1, {slot: bytes([slot]) * 32 for slot in (2, 1, 3, 0)})
    ask(system, 0, prompt(1, 3))
    system.settle()
    assert [store.slots for store in system.stores] == [(4, 5, 2)]


def test_an_offloaded_block_takes_no_second_slot(stages: int) -> None:
    system = Offloading(stages, blocks=7, slots=32)
    ask(system, 0, prompt(1, 2))
    system.settle()
    evict_everything(system, 1)
    free, cached, stores = (
        system.offload.slots.num_free,
        system.offload.slots.num_cached,
        len(system.stores),
    )
    for number in (2, 3):
        ask(system, number, prompt(1, 2))
        system.settle()
        assert (system.offload.slots.num_free, system.offload.slots.num_cached) == (free, cached)
    assert len(system.stores) == stores
    assert len(system.loads) == 1, "the second one found them on the device"


@pytest.mark.parametrize("touched", [False, True])
def test_least_recently_used_slots_are_evicted_first(stages: int, touched: bool) -> None:
    system = Offloading(stages, blocks=16, slots=4, step_tokens=1024)
    ask(system, 0, prompt(1, 2))
    system.settle()
    ask(system, 1, prompt(2, 2))
    system.settle()
    assert system.offload.slots.num_free == 4, "stored blocks are evictable"
    assert system.offload.slots.num_cached == 4, "yet findable"
    if touched:
        ask(system, 2, prompt(1, 2))
        system.settle()
    ask(system, 3, prompt(3, 2))
    system.settle()
    left = [len(system.offload.find(names(system, prompt(n, 2)))) for n in (1, 2, 3)]
    assert left == ([2, 0, 2] if touched else [0, 2, 2])
    assert system.offload.slots.num_free == 4


def test_blocks_of_finished_request_stay_pinned_until_store_completes(stages: int) -> None:
    system = Offloading(stages)
    ask(system, 0, prompt(1, 2))
    system.run()
    assert not system.scheduler.request_ids
    for stage in range(stages):
        assert system.pool.num_used == system.offload.slots.num_used == 2
        system.finish(only=[stage])
    assert is_at_rest(system)


@pytest.mark.parametrize("way", ["cancelled", "expired"])
def test_blocks_of_aborted_request_stay_pinned_until_load_completes(stages: int, way: str) -> None:
    system = stored_and_evicted(stages)
    ask(system, 2, prompt(1, 4, tail=8), deadline=10.0)
    system.run()
    assert system.loading == 1
    if way == "cancelled":
        assert system.scheduler.cancel(2)
    else:
        assert system.scheduler.expire(10.0) == [2]
    assert not system.scheduler.request_ids
    system.run()
    for stage in range(stages):
        assert system.pool.num_used == system.offload.slots.num_used == 4
        system.finish(only=[stage])
    assert is_at_rest(system)
    assert 2 not in system.answers


def stored_and_evicted(stages: int, **options: object) -> Offloading:
    """Offload slots that hold four blocks of family 1, of which the device knows nothing."""
    system = Offloading(stages, blocks=7, slots=32, **options)
    ask(system, 0, prompt(1, 4))
    system.settle()
    evict_everything(system, 1)
    assert len(system.offload.find(names(system, prompt(1, 4)))) == 4
    assert is_at_rest(system)
    return system


def test_blocks_without_a_hash_are_never_stored(stages: int) -> None:
    system = Offloading(stages, step_tokens=64 * BLOCK_TOKENS)
    ask(system, 0, [5] * (BLOCK_TOKENS + 30), new=20)
    ask(system, 1, [6] * 40, new=10)
    system.settle()
    table = next(g.blocks for s in system.steps for g in s.new_blocks if g.request_id == 0)
    assert [copy.blocks for copy in system.stores] == [(table[0],)]
    blind = Offloading(stages, prefix_cache=False)
    ask(blind, 0, prompt(1, 4))
    blind.settle()
    assert blind.stores == []


@pytest.mark.parametrize(("known", "loaded"), [(4, 2), (3, 1)])
def test_load_covers_only_blocks_after_the_on_device_prefix_hit(
    stages: int, known: int, loaded: int
) -> None:
    """Four blocks are offloaded, the device still has two; the request knows `known` of them."""
    system = Offloading(stages, blocks=6, slots=32, step_tokens=6 * BLOCK_TOKENS)
    ask(system, 0, prompt(1, 4))
    system.settle()
    held = system.pool.find(names(system, prompt(1, 4)))
    # What is stored goes first, and of that the end.
    assert held
    ask(system, 1, [77] * (4 * BLOCK_TOKENS - 1))
    system.settle()
    assert system.pool.find(names(system, prompt(1, 4))) == held[:2]
    tokens = [*prompt(1, known)[:-1], *[3] * 70]
    ask(system, 2, tokens, new=2)
    step = system.step()
    assert step is not None
    [new_request], [allocation] = step.new_requests, step.new_blocks
    assert step.load is not None
    assert (new_request.num_cached_tokens, list(new_request.hits)) == (2 * BLOCK_TOKENS, held[:2])
    assert list(step.load.blocks) == list(allocation.blocks[2 : 2 + loaded])
    assert list(step.load.slots) == system.offload.find(names(system, tokens))[2:known]
    system.settle()
    first = next(r for s in system.steps for r in s.rows if r.request_id == 2)
    assert first.position == (2 + loaded) * BLOCK_TOKENS
    assert system.answers[2] == answer(tokens, 2)
    assert is_at_rest(system)


def test_a_long_hit_is_loaded_in_parts(stages: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pxd.scheduler.kv_cache, "MAX_STEP_BLOCKS", 3)
    system = stored_and_evicted(stages)
    ask(system, 2, prompt(1, 4, tail=8))
    system.settle()
    assert [len(copy.blocks) for copy in system.loads] == [3, 1]
    assert system.answers[2] == answer(prompt(1, 4, tail=8), 1)
    assert is_at_rest(system)


def test_blocks_are_not_reallocated_while_being_stored(stages: int) -> None:
    system = Offloading(stages, blocks=4)
    ask(system, 0, prompt(1, 2))
    system.run()
    assert system.pool.num_free == 2
    ask(system, 1, [9] * 3 * BLOCK_TOKENS)
    system.run()
    assert system.scheduler.waiting_ids == [1]
    system.finish()
    assert system.pool.num_free == 4
    system.settle()
    assert system.answers[1] == answer([9] * 3 * BLOCK_TOKENS, 1)


def test_slots_are_not_overwritten_while_being_loaded(stages: int) -> None:
    system = Offloading(stages, blocks=16, slots=4)
    ask(system, 0, prompt(1, 3))
    system.settle()
    system.pool.release(system.pool.allocate(16))
    ask(system, 1, prompt(1, 3, tail=4))
    system.run()
    assert system.offload.slots.num_free == 1
    for number in (2, 3):
        ask(system, number, prompt(2, 3))
        system.run()
    ask(system, 4, [5] * 8 * BLOCK_TOKENS)
    system.run()
    assert [len(copy.slots) for copy in system.stores] == [3, 1]
    assert set(system.stores[1].slots).isdisjoint(system.loads[0].slots)
    system.settle()
    assert system.answers[1] == answer(prompt(1, 3, tail=4), 1)
    assert is_at_rest(system)


def test_other_requests_are_admitted_and_run_during_a_load(stages: int) -> None:
    system = stored_and_evicted(stages)
    ask(system, 2, prompt(1, 4, tail=8), new=2)
    ask(system, 3, [11] * 10, new=5)
    system.run()
    assert system.answers[3] == answer([11] * 10, 5)
    assert 2 not in system.answers
    assert system.scheduler.request_ids == [2]
    system.settle()
    assert system.answers[2] == answer(prompt(1, 4, tail=8), 2)
    assert is_at_rest(system)


@pytest.mark.parametrize("slots", [0, 1])
def test_blocks_without_a_free_offload_slot_are_recomputed(stages: int, slots: int) -> None:
    system = Offloading(stages, blocks=7, slots=slots)
    ask(system, 0, prompt(1, 3))
    system.settle()
    evict_everything(system, 1)
    ask(system, 2, prompt(1, 3, tail=8), new=2)
    system.settle()
    assert system.answers[2] == answer(prompt(1, 3, tail=8), 2)
    assert all(len(copy.slots) == 1 for copy in system.stores)
    assert is_at_rest(system)


def test_a_store_that_fails_on_one_stage_is_offloaded_on_none(stages: int) -> None:
    system = Offloading(stages, slots=8, step_tokens=8192)
    ask(system, 0, prompt(1, 3))
    system.run()
    [copy] = system.stores
    by_block = dict(zip(copy.blocks, copy.slots, strict=True))
    middle = system.pool.find(names(system, prompt(1, 3)))[1]
    system.finish(broken=[by_block[middle]])
    assert system.pool.num_used == 0
    assert len(system.offload.find(names(system, prompt(1, 3)))) == 1
    system.settle()
    assert is_at_rest(system)


def test_failed_stores_are_not_retried(stages: int) -> None:
    """A full disk must not keep the pipeline busy for ever."""
    system = Offloading(stages, slots=8, step_tokens=8192)
    for number in range(12):
        ask(system, number, prompt(number, 3))
        system.run()
        while system.offload.is_copying:
            system.finish(broken=range(8))
            system.run()
    assert sum(len(copy.slots) for copy in system.stores) == 12 * 3
    assert is_at_rest(system)


def test_request_is_recomputed_from_the_slot_whose_load_failed(stages: int) -> None:
    system = stored_and_evicted(stages)
    slots = system.offload.find(names(system, prompt(1, 4)))
    ask(system, 2, prompt(1, 4, tail=8), new=2)
    system.run()
    system.finish(broken=[slots[1]])
    assert system.offload.find(names(system, prompt(1, 4))) == slots[:1]
    system.settle()
    assert system.answers[2] == answer(prompt(1, 4, tail=8), 2)
    assert [len(copy.slots) for copy in system.loads] == [4, 1]
    assert is_at_rest(system)


@pytest.mark.parametrize("reached", [0, 1, 3])
def test_load_of_failed_step_is_resent_and_leaks_no_blocks(stages: int, reached: int) -> None:
    """`reached` stages have run the step; nothing is held for ever."""
    system = stored_and_evicted(stages)
    ask(system, 2, prompt(1, 4, tail=8))
    step = system.scheduler.schedule()
    assert step is not None
    assert step.load is not None
    system.stages.run(step, min(reached, stages))
    assert fail_step(system.scheduler, step.number) == [2]
    system.run()
    assert system.pool.num_used == system.offload.slots.num_used == 4
    ask(system, 3, [1] * 10)
    system.settle()
    assert system.answers[3] == answer([1] * 10, 1)
    assert is_at_rest(system)
    ask(system, 4, prompt(1, 4, tail=8))
    system.settle()
    assert system.answers[4] == answer(prompt(1, 4, tail=8), 1)
    assert len(system.loads) == 2, "sent again, and the one for the last request"


def test_load_of_failed_step_does_not_block_request_needing_its_blocks(stages: int) -> None:
    """Nobody else runs whose steps could carry it, and its blocks are needed."""
    system = stored_and_evicted(stages)
    ask(system, 2, prompt(1, 4, tail=8))
    step = system.scheduler.schedule()
    assert step is not None
    fail_step(system.scheduler, step.number)
    ask(system, 3, [1] * (7 * BLOCK_TOKENS - 1))
    system.settle()
    assert system.answers[3] == answer([1] * (7 * BLOCK_TOKENS - 1), 1)
    assert is_at_rest(system)


def test_load_of_failed_step_does_not_block_a_later_load(stages: int) -> None:
    """It uses up the budget for loads, and nobody else runs whose steps could carry it."""
    system = Offloading(stages, blocks=7, slots=32, slot_bytes=64 << 20)
    ask(system, 0, prompt(1, 2))
    system.settle()
    evict_everything(system, 1)
    ask(system, 2, prompt(1, 2))
    step = system.scheduler.schedule()
    assert step is not None
    assert fail_step(system.scheduler, step.number) == [2]
    ask(system, 3, prompt(1, 2))
    system.settle()
    assert system.answers[3] == answer(prompt(1, 2), 1)
    assert is_at_rest(system)


@pytest.mark.parametrize("kind", ["store", "load"])
def test_stage_lost_during_store_or_load_does_not_corrupt_next_session(
    stages: int, kind: str
) -> None:
    """The session ends. The others go on with what they had begun, into slots of the next one."""
    system = stored_and_evicted(stages, step_tokens=8192)
    tokens = prompt(1, 4, tail=8) if kind == "load" else prompt(5, 4)
    ask(system, 2, tokens)
    system.run()
    assert system.offload.is_copying
    assert system.pool.num_used >= 4
    given_up = system.scheduler.request_ids
    assert given_up == ([2] if kind == "load" else [])
    survivors = system.stages.all[:-1]
    late = [stage.jobs.copy() for stage in survivors]
    after = Offloading(stages, blocks=7, slots=32, step_tokens=8192)
    for stage, old, jobs in zip(after.stages.all, survivors, late, strict=False):
        stage.slots = old.slots
        for copy, work in jobs:
            # It is done first, but nobody asks for it any more: the head knows another session.
            work(())
            assert set(copy.slots) <= set(range(32))
    assert is_at_rest(after)
    for number, wanted in enumerate((tokens, prompt(1, 4, tail=9), tokens)):
        ask(after, number, wanted, new=2)
        after.settle()
        assert after.answers[number] == answer(wanted, 2)
        evict_everything(after, 100 + number)
    assert len(after.loads) > 0
    assert is_at_rest(after)


def test_unknown_or_duplicate_copy_done_reports_are_ignored(stages: int) -> None:
    system = Offloading(stages, slots=8)
    ask(system, 0, prompt(1, 2))
    system.run()
    [copy] = system.stores
    system.scheduler.copy_done(copy.event + 1, 0)
    system.scheduler.copy_done(copy.event, stages)
    for _ in range(3):
        system.scheduler.copy_done(copy.event, 0, failed=[999])
    if stages > 1:
        assert system.pool.num_used == 2
    system.settle()
    assert is_at_rest(system)


def test_a_lone_request_waits_for_a_copy_instead_of_being_preempted(
    stages: int,
) -> None:
    system = Offloading(stages, blocks=5, step_tokens=8192)
    ask(system, 0, prompt(1, 2))
    system.run()
    ask(system, 1, [4] * 100, new=5 * BLOCK_TOKENS - 100)
    system.run()
    assert system.offload.is_copying
    assert system.scheduler.num_running == 1
    system.settle()
    assert system.answers[1] == answer([4] * 100, 5 * BLOCK_TOKENS - 100)
    assert sum(len(s.new_requests) for s in system.steps) == 2, "nobody was preempted"
