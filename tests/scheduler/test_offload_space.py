"""What a hybrid model writes to disk can be used again, and is worth its wear."""

import itertools

import pytest
from msgspec.structs import replace

from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.capabilities import Capabilities
from pxd.scheduler.requests import EngineRequest
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import OffloadMode, SchedulerConfig, StepLimits
from pxd.scheduler.state_checkpoints import TAIL_TOKENS
from pxd.wire import SampledToken

STATE_BLOCKS = 38
END = 9


def message(token: int, num_blocks: int) -> list[int]:
    return [token] * (num_blocks * BLOCK_TOKENS + TAIL_TOKENS) + [END]


class Pipeline:
    def __init__(self, room: int, *, is_whole: bool = False, has_state: bool = True) -> None:
        self.disk: dict[int, bytes] = {}
        self._room = room
        self._numbers = itertools.count()
        self._capabilities = Capabilities(
            kv_tokens=65536,
            prefix_cache=True,
            shares_blocks=True,
            offload_slots=4096,
            state_blocks=STATE_BLOCKS if has_state else 0,
            host_checkpoints=8,
            whole_checkpoints=is_whole,
        )
        self._load()

    def _load(self) -> None:
        self.scheduler = Scheduler(SchedulerConfig(capabilities=self._capabilities))
        self.scheduler.kv_cache.offload.restore_slots(0, self.disk)
        self.scheduler.kv_cache.offload.set_room(self._room)

    def reload(self) -> None:
        self._run("all-now")
        self._load()

    def submit(self, prompt: list[int]) -> None:
        request = EngineRequest(
            request_id=next(self._numbers),
            tokens=prompt.copy(),
            max_new=1,
            sampling=SamplingParams(),
            message_ends=frozenset({END}),
        )
        self.scheduler.add(request)

    def ask(self, prompt: list[int]) -> int:
        """Return the number of blocks that were cached."""
        self.submit(prompt)
        return self._run("evicted") // BLOCK_TOKENS

    def _run(self, stores: OffloadMode, max_steps: int | None = None) -> int:
        cached = 0
        steps = iter(lambda: self.scheduler.schedule(StepLimits(stores=stores)), None)
        for step in itertools.islice(steps, max_steps):
            rows = (row for row in step.rows if row.num_samples)
            tokens = [
                SampledToken(row.request_id, row.position + row.num_tokens, 1) for row in rows
            ]
            cached += sum(
                result.num_cached_tokens for result in self.scheduler.step_done(step.number, tokens)
            )
            if step.store:
                self.disk.update(zip(step.store.slots, step.store.hashes, strict=True))
            for copy in filter(None, (step.store, step.load)):
                self.scheduler.copy_done(copy.event, 0)
        return cached


@pytest.mark.parametrize("is_whole", [False, True], ids=["paged", "whole"])
@pytest.mark.parametrize(("room", "num_saved"), [(100, 0), (330, 100), (340, 300)])
def test_checkpoint_is_offloaded_only_if_it_fits_on_disk_with_its_prefix(
    room: int, num_saved: int, is_whole: bool
) -> None:
    pipeline = Pipeline(room, is_whole=is_whole)
    prompt = message(1, 100) + message(2, 200)
    pipeline.ask(prompt)
    pipeline.reload()
    assert len(pipeline.disk) == (num_saved + STATE_BLOCKS if num_saved else 0)
    assert pipeline.ask(prompt) == num_saved


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dense", "hybrid", "whole"])
def test_growing_conversation_is_saved_periodically_not_every_turn(kind: str) -> None:
    pipeline = Pipeline(4096, is_whole=kind == "whole", has_state=kind != "dense")
    offload = pipeline.scheduler.kv_cache.offload
    saved_turns = []
    for turn in range(1, 11):
        pipeline.ask(message(1, 50 * turn))
        if offload.is_behind:
            saved_turns.append(turn)
            pipeline._run("all-now")
            assert not offload.is_behind
    assert saved_turns == [3, 6, 9]
    pipeline._load()
    assert pipeline.ask(message(1, 500)) == 450


@pytest.mark.slow
@pytest.mark.parametrize("is_whole", [False, True], ids=["paged", "whole"])
def test_save_spanning_several_turns_completes_and_keeps_previous_copy(
    is_whole: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.scheduler.kv_offload.MAX_UNSAVED_BLOCKS", 10)
    monkeypatch.setattr("pxd.scheduler.kv_cache.MAX_STEP_BLOCKS", 10)
    pipeline = Pipeline(2000, is_whole=is_whole)
    pipeline.disk = {slot: slot.to_bytes(32) for slot in range(2000)}  # It is full.
    pipeline.reload()
    saved = []
    for length in range(40, 130, 5):
        pipeline.ask(message(1, length))
        if pipeline.scheduler.kv_cache.offload.is_behind:
            pipeline._run("all-now", max_steps=2)
        crashed = Pipeline(2000, is_whole=is_whole)
        crashed.disk = pipeline.disk.copy()
        crashed.reload()
        saved.append(crashed.ask(message(1, length)))
    assert saved == sorted(saved)
    assert saved[-1] >= 70


@pytest.mark.slow
@pytest.mark.parametrize(("room", "num_checkpoints"), [(4096, 2), (700, 8)], ids=["pool", "disk"])
def test_save_with_small_pool_or_disk_completes_without_blocking_requests(
    room: int, num_checkpoints: int
) -> None:
    pipeline = Pipeline(room, is_whole=True)
    pipeline._capabilities = replace(
        pipeline._capabilities, host_checkpoints=num_checkpoints, kv_tokens=32768, slot_bytes=2**21
    )
    pipeline._load()
    system_prompt = [2] * (5 * BLOCK_TOKENS - 1) + [END]
    for length in range(400, 440, 5):
        before = pipeline.disk.copy()
        pipeline.ask(system_prompt + message(1, length))
        assert pipeline.disk == before
        if pipeline.scheduler.kv_cache.offload.is_behind:
            pipeline._run("all-now", max_steps=5)
    pipeline._load()
    assert pipeline.ask(system_prompt + message(1, 440)) >= 400


@pytest.mark.parametrize(("num_turns", "num_cached"), [(1, 0), (2, 12)])
def test_whole_checkpoint_of_short_chat_is_stored_before_eviction_unless_side_request(
    num_turns: int, num_cached: int
) -> None:
    pipeline = Pipeline(4096, is_whole=True)
    pipeline._capabilities = replace(pipeline._capabilities, host_checkpoints=1, kv_tokens=8192)
    pipeline._load()
    chat = []
    for _ in range(num_turns):
        chat += message(1, 6)
        pipeline.ask(chat)
    pipeline.ask(message(2, 120))
    assert pipeline.ask(chat + message(3, 1)) == num_cached


def test_an_older_conversation_is_not_written_without_its_checkpoint() -> None:
    pipeline = Pipeline(room=250)
    pipeline.ask(message(1, 100))
    pipeline.ask(message(2, 100))
    pipeline.reload()
    assert len(pipeline.disk) == 100 + STATE_BLOCKS


def test_a_tight_disk_reuses_the_least_recently_used_slots() -> None:
    pipeline = Pipeline(room=300)
    active = message(1, 100)
    for prompt in (active, message(2, 100)):
        pipeline.ask(prompt)
        pipeline.reload()
    pipeline.ask(active)
    pipeline.ask(message(3, 100))
    pipeline.reload()
    assert len(pipeline.disk) == 300
    assert pipeline.ask(active) == 100
    assert pipeline.ask(message(3, 100)) == 100


def test_the_latest_conversation_is_saved_if_the_disk_fills_up_meanwhile() -> None:
    pipeline = Pipeline(room=4096)
    pipeline.ask(message(1, 100))
    pipeline.ask(message(2, 100))
    pipeline.scheduler.kv_cache.offload.set_room(200)
    pipeline.reload()
    assert len(pipeline.disk) == 100 + STATE_BLOCKS
    assert pipeline.ask(message(2, 100)) == 100


def test_a_conversation_is_saved_after_the_disk_was_briefly_full() -> None:
    pipeline = Pipeline(room=4096)
    pipeline.ask(message(1, 100))
    pipeline.scheduler.kv_cache.offload.set_room(0)
    pipeline.scheduler.kv_cache.offload.set_room(4096)
    pipeline.reload()
    assert pipeline.ask(message(1, 100)) == 100


def test_no_request_waits_for_a_store_once_the_disk_is_full() -> None:
    pipeline = Pipeline(room=4096)
    pipeline.ask(message(1, 600))
    pipeline.scheduler.kv_cache.offload.set_room(0)
    pipeline.ask(message(2, 600))
    assert pipeline.ask(message(2, 600)) == 600


def test_short_single_requests_are_not_offloaded() -> None:
    pipeline = Pipeline(room=4096)
    for token in range(10, 40):
        pipeline.ask(message(1, 8) + message(token, 16))
    pipeline.reload()
    assert not pipeline.disk


def test_short_chat_is_offloaded_to_disk_with_whole_cache_checkpoints() -> None:
    pipeline = Pipeline(room=4096, is_whole=True)
    pipeline.ask(message(1, 10))
    pipeline.reload()
    assert pipeline.ask(message(1, 10)) == 10


@pytest.mark.slow
@pytest.mark.parametrize("is_whole", [False, True], ids=["paged", "whole"])
@pytest.mark.parametrize("chat_blocks", [20, 50])
def test_chats_do_not_push_an_agent_off_a_small_disk(chat_blocks: int, is_whole: bool) -> None:
    pipeline = Pipeline(room=700, is_whole=is_whole)
    pipeline.ask(message(1, 500))
    for token in range(10, 25):
        pipeline.ask(message(token, chat_blocks))
        pipeline.ask(message(token, chat_blocks + 2))
        pipeline._run("all")
    pipeline.reload()
    assert pipeline.ask(message(1, 500)) == 500


def test_chat_overwrites_its_earlier_copies_before_an_agent_from_before_a_restart() -> None:
    pipeline = Pipeline(room=800)
    pipeline.ask(message(1, 500))
    pipeline.reload()
    for num_blocks in range(50, 70, 2):
        pipeline.ask(message(2, num_blocks))
        pipeline._run("all")
    assert pipeline.ask(message(1, 500)) == 500


def test_no_request_waits_for_a_victim_that_the_disk_refuses() -> None:
    pipeline = Pipeline(room=550)
    pipeline._capabilities = replace(pipeline._capabilities, host_checkpoints=1)
    pipeline._load()
    for token, num_blocks in enumerate([500, 50, 50, 50]):
        pipeline.ask(message(token, num_blocks))
        assert not pipeline.scheduler.request_ids
    assert pipeline.ask(message(0, 500)) == 500


def test_checkpoint_stays_in_memory_while_its_copy_on_disk_is_overwritten() -> None:
    pipeline = Pipeline(room=400)
    pipeline._capabilities = replace(pipeline._capabilities, host_checkpoints=16)
    pipeline._load()
    for token, first_length in ((1, 300), (2, 330)):
        for num_blocks in range(first_length, first_length + 10):
            pipeline.ask(message(token, num_blocks))
        pipeline._run("all")
    assert pipeline.ask(message(1, 309)) == 309


def test_offload_mode_all_now_stores_while_a_request_runs() -> None:
    pipeline = Pipeline(room=4096)
    pipeline.ask(message(1, 100))
    pipeline.submit(message(2, 100))
    step = pipeline.scheduler.schedule(StepLimits(stores="all-now"))
    assert step.rows
    assert step.store
