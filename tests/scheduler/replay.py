"""Runs the real head in virtual time, on priced stages.

A pass costs about what the simulated card charges. The head is told the planner's cruder price.
"""

import heapq
import itertools
import math
import random
from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pxd.pipeline.offload_pacer import IDLE_AFTER_S, WHOLE_IDLE_AFTER_S, OffloadPacer
from pxd.pipeline.write_budget import WriteBudget
from pxd.planning.machines import MACHINES
from pxd.planning.speed import ATTENTION_FLOPS_FACTOR, PCIE_BYTES_PER_S, PREFILL_WEIGHT_READS
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.chunk_size import PassCost
from pxd.scheduler.scheduler import Scheduler
from pxd.units import GIB
from pxd.wire import Row, SampledToken
from tests.pipeline.driven_head import DrivenHead
from tests.scheduler.configs import scheduler_config
from tests.scheduler.pipeline import request

MESSAGE_END = 1
OUTPUT_TOKEN = 2
GENERATION_PROMPT = [3, 3, 3]
BATCH = 2048
HOST_S = 0.002  # for each step on each stage
DISK_BYTES_PER_S = 1e9
CARDS = {machine.name: machine for machine in MACHINES}


class Model(NamedTuple):
    dense_bytes: float
    expert_bytes: float
    flops: float  # for a token
    attention_flops: float  # for a token and a position
    kv_bytes: int  # for a token
    state_bytes: float
    is_copied_whole: bool = False


HYBRID_MOE = Model(2.1e9, 19.5e9, 7.9e9, 163_840, 20_480, 66e6)  # Qwen3.6-35B
HYBRID_DENSE = Model(16.4e9, 0, 48.7e9, 393_216, 34_816, 157e6)  # Qwen3.6-27B
WINDOWS = Model(2.4e9, 14e9, 9e9, 163_840, 20_480, 209e6)  # Gemma 4 26B
DENSE = Model(5e9, 0, 14e9, 589_824, 147_456, 0)  # Qwen3-8B
WHOLE = Model(4e9, 40e9, 20e9, 100_000, 7000, 12e6, is_copied_whole=True)


class Home(NamedTuple):
    model: Model
    card: str
    tokens: int
    stages: int = 1
    requests: int = 4
    host_checkpoints: int = 16  # If 0, the cache is like MLX's, with one for each request.
    experts_in_ram: float = 0.0  # a share
    disk_gib: int = 8

    def pass_seconds(self, tokens: int, depths: Sequence[int]) -> float:
        """Return the time of a pass on all stages. `depths` has the position of each sequence."""
        model = self.model
        flops = CARDS[self.card].tflops * 1e12
        bandwidth = CARDS[self.card].bandwidth * 1e9
        seconds = model.dense_bytes / 0.75 / bandwidth + tokens * model.flops / flops
        attention_s = 4 * tokens * sum(depths) / len(depths) * model.attention_flops / flops
        seconds += max(attention_s, sum(depths) * model.kv_bytes / 0.75 / bandwidth)
        touched = model.expert_bytes * tokens / (tokens + 32)
        in_ram = touched * self.experts_in_ram
        if tokens >= 32:
            return seconds + 3 * touched / bandwidth + in_ram / PCIE_BYTES_PER_S
        return seconds + ((touched - in_ram) / bandwidth + in_ram / 55e9) / 0.75

    def step_seconds(self, rows: Sequence[Row]) -> float:
        """As in llama.cpp: with state, only rows of one token share a pass."""
        shared = [row for row in rows if row.num_tokens == 1 or not self.model.state_bytes]
        seconds = 0.0
        for group in [shared, *([row] for row in rows if row not in shared)]:
            total = sum(row.num_tokens for row in group)
            depths = [row.position + row.num_tokens // 2 for row in group]
            for done in range(0, total, BATCH):
                seconds += self.pass_seconds(min(BATCH, total - done), depths)
        return seconds

    def pass_cost(self) -> PassCost:
        model = self.model
        card = CARDS[self.card]
        weight_bytes = model.dense_bytes + model.expert_bytes
        overhead_s = PREFILL_WEIGHT_READS * weight_bytes / (card.bandwidth * 1e9)
        overhead_s += model.expert_bytes * self.experts_in_ram / PCIE_BYTES_PER_S
        token_s = model.flops / (card.tflops * 1e12)
        doubling_context = model.flops / (ATTENTION_FLOPS_FACTOR * model.attention_flops)
        return PassCost(overhead_s / token_s, doubling_context)


@dataclass(eq=False)
class Turn:
    """A request, and what has become of it."""

    key: str
    tokens: list[int]  # the prompt, and then the output too
    max_new: int
    is_user_turn: bool = False
    cancel_after_s: float = math.inf
    num_prompt_tokens: int = 0
    started_at: float = 0.0
    ended_at: float = math.inf
    queued_s: float = 0.0  # while the requests did not all fit
    token_times: list[float] = field(default_factory=list)
    rows: list[Row] = field(default_factory=list)

    @property
    def first_token_s(self) -> float:
        return self.token_times[0] - self.started_at

    @property
    def chunks(self) -> list[int]:
        return [row.num_tokens for row in self.rows if row.num_tokens > 1]


class Chat:
    """A conversation. The chats of one key begin with the same system prompt."""

    def __init__(self, key: str, system_tokens: int = 20, seed: float = 0) -> None:
        self.key = key
        self.tokens = [4] * system_tokens
        self._dice = random.Random(seed)

    def turn(self, num_in: int, num_out: int, **options: Any) -> Turn:
        message = self._dice.choices(range(5, 250), k=num_in)
        self.tokens = [*self.tokens, MESSAGE_END, *message, MESSAGE_END, *GENERATION_PROMPT]
        return Turn(self.key, self.tokens, num_out, **options)


Client = Generator[Turn | float]
"""Yields a request to wait for, or seconds to pause."""


def script(*actions: Turn | float) -> Client:
    yield from actions


class Replay:
    """A head and its stages. It checks that a restored checkpoint has seen the request's tokens."""

    def __init__(self, home: Home) -> None:
        self.home = home
        self.now = 0.0
        self.card_s = 0.0
        self.written_bytes = 0
        self.num_saves = 0
        self.turns: dict[int, Turn] = {}
        block_bytes = BLOCK_TOKENS * home.model.kv_bytes
        self._slot_bytes = block_bytes // home.stages
        config = scheduler_config(
            kv_tokens=home.tokens,
            shares_blocks=home.host_checkpoints > 0,
            samples_with_prefill=home.host_checkpoints > 0,
            offload_slots=home.disk_gib * GIB * 15 // 16 // self._slot_bytes,
            slot_bytes=self._slot_bytes,
            state_blocks=math.ceil(home.model.state_bytes / block_bytes),
            host_checkpoints=home.host_checkpoints if home.model.state_bytes else 0,
            whole_checkpoints=home.model.is_copied_whole,
            max_requests=home.requests,
            step_tokens=BATCH if home.stages > 1 else 0,
            max_in_flight=home.stages,
            stages=home.stages,
            pass_cost=home.pass_cost(),
        )
        self.scheduler = Scheduler(config)
        pacer = OffloadPacer(WriteBudget(home.disk_gib * GIB))
        self._head = DrivenHead(self.scheduler, speculate="off", offload_pacer=pacer).begin()
        self._events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._ids = itertools.count()
        self._free_at: defaultdict[tuple[str, int], float] = defaultdict(float)
        self._clients: dict[int, Client] = {}  # by the request that they wait for
        # What the checkpoint in a block or slot has seen, as a hash.
        self._in_memory: dict[int, int | None] = {}
        self._on_disk: dict[int, int | None] = {}

    def run(self, *clients: Client) -> None:
        """Return once all clients have ended, and all is written."""
        for client in clients:
            self._at(self.now, self._resume, client)
        while self._events:
            when, _, action, arguments = heapq.heappop(self._events)
            self._advance_to(when)
            action(*arguments)
            self._head.advance()
            while self._head.sent:
                step = self._head.sent.popleft().planned
                self._track_checkpoints(step)
                self._send(step)
        cache = self.scheduler.kv_cache
        assert not self._clients, "the scheduler is stuck"
        assert cache.pool.num_used == cache.checkpoint_pool.num_used == 0, "blocks have leaked"

    def _advance_to(self, when: float) -> None:
        if self.scheduler.num_waiting:
            active = [self.turns[request_id] for request_id in self._clients]
            tokens = sum(len(turn.tokens) + 2 * BLOCK_TOKENS for turn in active)
            if tokens > self.home.tokens or len(active) > self.home.requests:
                for request_id in self.scheduler.waiting_ids:
                    self.turns[request_id].queued_s += when - self.now
        self.now = self._head.now = when

    def _at(self, when: float, action: Callable[..., None], *arguments: Any) -> None:
        if when < math.inf:
            heapq.heappush(self._events, (when, next(self._ids), action, arguments))

    def _occupy(self, resource: tuple[str, int], ready_at: float, seconds: float) -> float:
        self._free_at[resource] = max(self._free_at[resource], ready_at) + seconds
        return self._free_at[resource]

    def _resume(self, client: Client) -> None:
        turn = next(client, math.inf)
        if not isinstance(turn, Turn):
            self._at(self.now + turn, self._resume, client)
            return
        request_id = next(self._ids)
        self.turns[request_id] = turn
        self._clients[request_id] = client
        turn.started_at = self.now
        turn.num_prompt_tokens = len(turn.tokens)
        self._head.add(
            request(
                request_id,
                turn.tokens,
                turn.max_new,
                tenant=turn.key,
                cache_salt=turn.key.encode(),
                message_ends=frozenset([MESSAGE_END]),
                is_user_turn=turn.is_user_turn,
            )
        )
        self._at(self.now + turn.cancel_after_s, self._cancel, request_id)

    def _cancel(self, request_id: int) -> None:
        if request_id in self._clients:
            self._head.drop(request_id)
            self._end(request_id)

    def _end(self, request_id: int) -> None:
        self.turns[request_id].ended_at = self.now
        for delay_s in (IDLE_AFTER_S, WHOLE_IDLE_AFTER_S):
            self._at(self.now + delay_s, self._head.advance)
        self._resume(self._clients.pop(request_id))

    def _track_checkpoints(self, step: PlannedStep) -> None:
        if step.store and not step.store.is_refresh:
            self.written_bytes += len(step.store.blocks) * self._slot_bytes
            for block, slot in zip(step.store.blocks, step.store.slots, strict=True):
                self._on_disk[slot] = self._in_memory.get(block)
        for new in step.new_blocks:
            self._in_memory.update(dict.fromkeys(new.blocks))
        for restore in step.restores:
            seen = hash(tuple(self.turns[restore.request_id].tokens[: restore.position]))
            assert {self._in_memory[block] for block in restore.blocks} == {seen}
        if step.load:
            for block, slot in zip(step.load.blocks, step.load.slots, strict=True):
                self._in_memory[block] = self._on_disk[slot]
        self.num_saves += len(step.saves)
        for save in step.saves:
            seen = hash(tuple(self.turns[save.request_id].tokens[: save.position]))
            self._in_memory.update(dict.fromkeys(save.blocks, seen))

    def _send(self, step: PlannedStep) -> None:
        for row in step.rows:
            self.turns[row.request_id].rows.append(row)
        stage_s = self.home.step_seconds(step.rows) / self.home.stages
        self.card_s += stage_s
        done_at = self.now
        for stage in range(self.home.stages):
            done_at = self._occupy(("card", stage), done_at, HOST_S + stage_s)
            for copy in filter(None, (step.store, step.load)):
                num_bytes = 0 if copy.is_refresh else len(copy.blocks) * self._slot_bytes
                # Copies start with their step, and run beside its pass.
                copy_s = num_bytes / DISK_BYTES_PER_S
                copied_at = self._occupy(("disk", stage), done_at - stage_s, copy_s)
                self._at(copied_at, self._head.finish_copy, copy.event, stage)
        self._at(done_at, self._receive, step)

    def _receive(self, step: PlannedStep) -> None:
        rows = [row for row in step.rows if row.num_samples]
        sampled = [
            SampledToken(row.request_id, row.position + row.num_tokens, OUTPUT_TOKEN)
            for row in rows
        ]
        for output in self._head.complete(step.number, sampled):
            request_id = int(output.attempt_id)
            self.turns[request_id].tokens += output.tokens
            self.turns[request_id].token_times.append(self.now)
            if output.finish:
                self._end(request_id)
