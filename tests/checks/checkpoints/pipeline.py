"""The real head on stages that only count, and check what they restore.

To save time, a drafter that is always right yields a block of tokens in each step, and copies end
with their step. `tests/scheduler/replay.py` models time more closely, and is far slower.
"""

import bisect
from collections import Counter
from collections.abc import Hashable, Iterable
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import msgspec

from pxd.pipeline.offload_pacer import OffloadPacer
from pxd.pipeline.write_budget import WriteBudget
from pxd.request_options import SamplingParams
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.capabilities import Capabilities
from pxd.scheduler.chunk_size import PassCost
from pxd.scheduler.requests import EngineRequest
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import SchedulerConfig, StepLimits
from pxd.wire import BlockCopy, Drafts, SampledToken
from tests.checks.checkpoints.texts import END, Ask, Event, length
from tests.pipeline.driven_head import DrivenHead, Sent

NUM_DRAFTS = 63
MAX_DRAFTING = 255
DISK_GB_PER_S = 1
COPY_GB_PER_S = 3
LONG_REREAD = 4096
END_IDS = frozenset([END[0].token])

Prefix = tuple[int, int]
"""A node of the tree of all texts, which is a passage, and a number of its tokens."""


class Home(msgspec.Struct, frozen=True):
    title: str
    model: str
    mlx: bool
    whole: bool
    stages: int
    tokens: int
    requests: int
    checkpoints: int
    slots: int
    state_blocks: int
    block_bytes: int
    speeds: tuple[int, int]
    """Tokens a second, in prefill and in decode."""
    pass_cost: tuple[int, int, int]


HOMES = msgspec.json.decode(Path(__file__).with_name("homes.json").read_bytes(), type=list[Home])
"""A snapshot of the planned caches for the first choices of `hardware.md`. They are fixed, so that
a change of the planner does not move the recorded totals."""


class Turn:
    """A request, with the tokens of its prompt and its answer."""

    def __init__(self, ask: Ask, tree: dict[Hashable, int]) -> None:
        self.ask = ask
        self.num_prompt = length(ask.prompt)
        self.num_reread = 0
        self.tokens: list[int] = []
        self._starts = []
        self._nodes = []
        parent: Hashable = ask.key
        for token, count in ask.prompt + ask.answer + END:
            self._starts.append(len(self.tokens))
            self._nodes.append(tree.setdefault((parent, token), len(tree)))
            self.tokens += [token] * count
            parent = self._nodes[-1], count

    def prefix_at(self, position: int) -> Prefix:
        index = bisect.bisect_left(self._starts, position) - 1
        return self._nodes[index], position - self._starts[index]

    def compute(self, start: int, end: int, computed: Counter[int]) -> None:
        """Count the tokens that an unbounded cache would have had. `computed` is that cache."""
        while end > start:
            node, last = self.prefix_at(end)
            first = max(0, last - (end - start))
            self.num_reread += max(0, min(last, computed[node]) - first)
            computed[node] = max(computed[node], last)
            end -= last - first


class CountingPipeline:
    def __init__(self, home: Home) -> None:
        self.home = home
        self.turns: list[Turn] = []
        self._now = 0.0
        self._block_gb = home.block_bytes / 1e9
        self._counts: Counter[str] = Counter()
        self._computed: Counter[int] = Counter()
        self._tree: dict[Hashable, int] = {}
        self._slot_hashes: dict[int, bytes] = {}
        self._disk: dict[int, Prefix | None] = {}
        self._budget = WriteBudget(0)

    def play(self, events: Iterable[tuple[float, Event]]) -> dict[str, float]:
        """Run each event after its pause, then unload. Return the columns of the check's table."""
        with (
            patch("pxd.scheduler.step_filler.MAX_DRAFT_TOKENS", NUM_DRAFTS),
            patch("pxd.scheduler.speculation.MAX_MTP_TOKENS", NUM_DRAFTS),
            patch("pxd.scheduler.speculation.MAX_MTP_ROWS", MAX_DRAFTING),
        ):
            self._load()
            for pause_s, event in events:
                self._idle(until=self._now + pause_s)
                if isinstance(event, list):
                    self._serve(event)
                    continue
                if event == "unload":
                    self._unload()
                self._load()
            self._unload()
        rereads = [turn.num_reread for turn in self.turns]
        awaited_s = self._counts["awaited"] * self._block_gb / DISK_GB_PER_S
        copy_s = self._counts["copied"] * self._block_gb / COPY_GB_PER_S
        return {
            "reread": sum(rereads),
            "long": sum(count > LONG_REREAD for count in rereads),
            "passes": self._counts["passes"],
            "copies": self._counts["copies"],
            "written": self._counts["written"] * self._block_gb,
            "lost_s": sum(rereads) / self.home.speeds[0] + awaited_s + copy_s,
        }

    def _load(self) -> None:
        home = self.home
        capabilities = Capabilities(
            kv_tokens=home.tokens,
            prefix_cache=True,
            shares_blocks=not home.mlx,
            samples_with_prefill=not home.mlx,
            offload_slots=home.slots,
            slot_bytes=home.block_bytes,
            state_blocks=home.state_blocks,
            host_checkpoints=home.checkpoints,
            whole_checkpoints=home.whole,
            max_requests=home.requests,
            batch=2048,
            can_rollback=True,
            has_mtp=True,
            max_drafting_requests=MAX_DRAFTING,
        )
        config = SchedulerConfig(
            capabilities=capabilities,
            max_in_flight=home.stages,
            pass_cost=PassCost(*home.pass_cost),
        )
        self.scheduler = Scheduler(config, lambda: SimpleNamespace(propose=lambda *_: []))
        self._pacer = OffloadPacer(self._budget)
        self.head = DrivenHead(
            self.scheduler,
            lambda own: StepLimits(max_draft_tokens=NUM_DRAFTS, stores=own.stores),
            now=self._now,
            offload_pacer=self._pacer,
        ).begin(self._slot_hashes)
        # Such long drafts only shorten the run, and the policy has no prices for them.
        self.head.timings.speculation.step_done = lambda *_: None
        self._memory: dict[int, Prefix | None] = {}

    def _unload(self) -> None:
        self.head.expect_cache_end(is_ending=True)
        self.run(until=self._now + 3600)
        cache = self.scheduler.kv_cache
        assert cache.pool.num_used == cache.checkpoint_pool.num_used == 0, "blocks have leaked"

    def _idle(self, until: float) -> None:
        self.run(until)
        if self._pacer.idle_at < until:
            self._now = max(self._now, self._pacer.idle_at)
            self.run(until)
        self._now = max(self._now, until)

    def _serve(self, asks: list[Ask]) -> None:
        for ask in asks:
            turn = Turn(ask, self._tree)
            request = EngineRequest(
                request_id=len(self.turns),
                tokens=turn.tokens[: turn.num_prompt],
                max_new=9000,
                sampling=SamplingParams(),
                eos=END_IDS,
                message_ends=END_IDS,
                is_user_turn=ask.is_user_turn,
                priority=ask.priority,
                tenant=ask.key,
                cache_salt=ask.key.encode(),
            )
            self.head.now = self._now
            self.head.add(request)
            self.turns.append(turn)
        self.run(until=0)
        assert not self.scheduler.request_ids, "the scheduler is stuck"

    def run(self, until: float) -> None:
        """Run all requests, and other steps `until` that time."""
        head = self.head
        for _ in range(100_000):
            head.now = self._now
            head.max_in_flight = self.home.stages * (bool(head.requests) or self._now <= until)
            head.advance()
            if not head.sent:
                return
            head.max_in_flight = 0  # until the step's copies are reported too
            self.execute(head.sent.popleft())
        raise AssertionError("the scheduler never rests")

    def execute(self, sent: Sent) -> None:
        step = sent.planned
        num_disk_blocks = self._copy_blocks(step)
        seconds = 0.0
        if not step.rows:  # Otherwise the disk works beside the pass.
            seconds = num_disk_blocks * self._block_gb / DISK_GB_PER_S
            self._counts["awaited"] += num_disk_blocks if self.scheduler.request_ids else 0
        prefill_speed, decode_speed = self.home.speeds
        sampled = []
        for row in step.rows:
            turn = self.turns[row.request_id]
            end = row.position + row.num_tokens
            turn.compute(row.position, end, self._computed)
            if row.position < turn.num_prompt:
                self._counts["passes"] += 1
                seconds += row.num_tokens / prefill_speed
            else:
                seconds += row.num_tokens / decode_speed
            if row.num_samples:
                verified = range(end - row.num_samples + 1, end)
                sampled += [SampledToken(row.request_id, at, turn.tokens[at]) for at in verified]
                drafts_end = int(min(end + 1 + NUM_DRAFTS, turn.ask.cancel_at))
                drafts = Drafts(tuple(turn.tokens[end + 1 : drafts_end]), 0)
                sampled.append(SampledToken(row.request_id, end, turn.tokens[end], drafts=drafts))
        self.head.now = self._now = self._now + seconds
        self.head.complete(step.number, sampled)
        for copy in filter(None, (step.store, step.load)):
            self.report(copy)
        for row in step.rows:
            if row.position + row.num_tokens >= self.turns[row.request_id].ask.cancel_at:
                self.head.drop(row.request_id)

    def report(self, copy: BlockCopy) -> None:
        self.head.finish_copy(copy.event)

    def _copy_blocks(self, step: PlannedStep) -> int:
        """Follow the checkpoints through blocks and slots. Return the blocks from and to disk."""
        memory = self._memory
        memory |= {target: memory.get(source) for source, target in step.moves}
        num_disk_blocks = 0
        if store := step.store:
            for slot, block_hash in zip(store.slots[::-1], store.hashes[::-1], strict=True):
                self._slot_hashes.pop(slot, None)
                self._slot_hashes[slot] = block_hash
            if not store.is_refresh:
                self._disk.update(zip(store.slots, map(memory.get, store.blocks), strict=True))
                num_disk_blocks = len(store.slots)
                self._counts["written"] += num_disk_blocks
        for restore in step.restores:
            prefix = self.turns[restore.request_id].prefix_at(restore.position)
            assert set(map(memory.get, restore.blocks)) == {prefix}, "a wrong state is restored"
        if load := step.load:
            memory.update(zip(load.blocks, map(self._disk.get, load.slots), strict=True))
            num_disk_blocks += len(load.slots)
        for save in step.saves:
            memory |= dict.fromkeys(
                save.blocks, self.turns[save.request_id].prefix_at(save.position)
            )
            self._counts.update(copies=1, copied=len(save.blocks))
        return num_disk_blocks
