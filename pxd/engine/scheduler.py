"""Schedules the steps of a pipeline's head by continuous batching, with chunked prefill.

Each step takes an even share of the running requests' decodes and fills up with prefill chunks
(Sarathi-Serve, Agrawal et al. 2024), so that every pipeline stage stays busy. Short prompts
overtake long ones. The last prompt token is always fed as a decode: prefill chunks then need no
logits, and a request that runs alone computes exactly what `mlx_lm.generate_step` computes.

Both classes are plain state machines without I/O or a clock. `Scheduler` owns requests from the
queue to their end; `Continuous` decides which to admit, allocates KV blocks, and fills the steps.
"""

import math
from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from collections.abc import Sequence as Items
from typing import Literal

import msgspec

from pxd.engine import fair_share
from pxd.engine.batch import PlannedStep, work_at, work_of
from pxd.engine.blocks import BLOCK_TOKENS, BlockHash, BlockHashes, BlockPool, blocks_for
from pxd.engine.draft_model import Draft
from pxd.engine.kv_offload import OffloadManager, Part
from pxd.engine.prompt_lookup import PromptLookup
from pxd.engine.requests import EngineRequest, Generated, Sequence
from pxd.engine.waiting_queue import WaitingQueue
from pxd.wire import (
    MAX_CONTEXT,
    MAX_DRAFT_TOKENS,
    MAX_SCORED,
    BlockCopy,
    Embed,
    Finish,
    Pooling,
    Row,
    SampledToken,
)

MAX_LOADING_BLOCKS = 256
"""The most blocks loaded at a time; a stage may hold each of them in memory twice."""

KEPT_BLOCKS = 16
"""How many blocks a step without requests stores; a request that arrives meanwhile waits for it."""

WHOLE: tuple[Pooling, ...] = ("mean", "weightedmean")
"""These need the hidden states of all positions, and blocks of KV do not have them."""

Admission = Literal["reserve", "preempt"]


def _unread(sequence: Sequence) -> int:
    """How many positions of a prompt are left to compute. Those that are scored are drawn, too."""
    if sequence.prefill_left > 0:
        return sequence.prefill_left
    return 1 + len(sequence.given) if sequence.given and sequence.can_decode else 0


class ContinuousConfig(msgspec.Struct, frozen=True, kw_only=True):
    """`kv_tokens` is the KV capacity of the smallest stage.

    With admission "reserve", a request is admitted when its longest possible answer fits, so no
    running request is ever preempted. With "preempt", only the prompt must fit; when blocks run
    out, the lowest-ranked request gives up its blocks and computes them again later.

    "preempt" is the default because of measurements (`scripts/admission`, chats that may take 4096
    tokens and take 250, at nine tenths of the pipeline's capacity). With room for 8 such answers it
    had 1.2 times the tokens per second and a median TTFT of 1.2 s against 42 s; with room for 2,
    4.6 times the tokens; with plenty of memory, the same. "reserve" wins only where many answers
    take all they may: 1.1 times the tokens, at twice the load.

    With `shares_blocks`, requests share the blocks of a common prefix. Without it, each has a copy,
    for executors that keep a request's KV in one piece; a block without a holder is reused without
    copying. `root` names the model and revision. `prefix_cache` says whether stages can start a
    request from the KV of an earlier one.

    `offload_slots` is the number of blocks that each of the `stages` can keep in its second tier;
    it needs the prefix cache.
    """

    kv_tokens: int
    max_in_flight: int = 1
    max_running: int = 256
    prefill_chunk: int = 2048
    step_tokens: int = 4096
    admission: Admission = "preempt"
    shares_blocks: bool = False
    prefix_cache: bool = True
    root: bytes = b""
    stages: int = 1
    offload_slots: int = 0


class Continuous:
    """Decides for a `Scheduler` which requests to admit and what each step holds.

    These may change at any time: `budget`, the work up to which prompts fill a step, counted in
    first positions of a prompt; `max_in_flight`; `shared`, whether steps are to be short because
    several sources use them; `draft_tokens`, the most tokens that a request may take from its
    earlier text as guesses per step; and `draft`, which guesses where that text has nothing or was
    less often right.

    Requests guess only while each step carries a single decode, so that guesses delay no other
    decode. The stages must be able to take positions back. Requests with penalties never guess,
    because penalties depend on the tokens before.
    """

    def __init__(
        self, config: ContinuousConfig, proposer: Callable[[], PromptLookup] = PromptLookup
    ) -> None:
        self.config = config
        self.draft_tokens = 0
        self.draft: Draft | None = None
        self._new_proposer = proposer
        self.pool = BlockPool(config.kv_tokens // BLOCK_TOKENS)
        self.offload = OffloadManager(
            self.pool,
            slots=config.offload_slots if config.prefix_cache else 0,
            stages=config.stages,
        )
        # Sequences that wait for their turn to load, and those with a load under way.
        self._wanting: dict[int, Sequence] = {}
        self._loading: dict[int, Sequence] = {}
        # Who is about to compute a block.
        self._coming: dict[BlockHash, Sequence] = {}
        self._store: BlockCopy | None = None
        self._short = False
        self._pressure = Pressure(config.step_tokens, config.max_running)
        self.max_in_flight = config.max_in_flight
        self.budget = math.inf
        self.shared = False
        self._credit = fair_share.PromptCredit()

    def hashes(self, salt: bytes) -> BlockHashes:
        return BlockHashes(self.config.root, BLOCK_TOKENS, salt)

    def begin(self) -> None:
        """Start planning a step."""
        self._store = self.offload.store(blocks_for(self.config.step_tokens))
        self._short = False

    @property
    def capacity(self) -> int:
        """The max tokens of a sequence that runs alone."""
        return min(self.pool.capacity * BLOCK_TOKENS, MAX_CONTEXT)

    def admit(self, sequence: Sequence, running: Mapping[int, Sequence]) -> bool:
        """Admit a sequence and allocate its blocks; returns False if it must wait."""
        if len(running) >= self._pressure.running:
            return False
        # Leave a block for each running request, or admitting this one would soon preempt another.
        return self._allocate(sequence, spare=len(running))

    def make_way(self, sequence: Sequence, running: Mapping[int, Sequence]) -> list[Sequence]:
        """Preempt sequences of sources that have more than their share, so that `sequence` can be
        admitted. Returns them, without their blocks; none if that would not be enough."""
        needed = blocks_for(len(sequence.tokens) + len(sequence.given))
        victims = fair_share.victims(
            running.values(),
            sequence.request.source,
            needed,
            missing_blocks=needed + len(running) - self.pool.free,
            missing_slots=len(running) + 1 - self._pressure.running,
            holders=self.pool.holders,
        )
        for victim in victims:
            self._give_back(victim)
        return victims

    def _allocate(self, sequence: Sequence, spare: int) -> bool:
        """Allocate a new sequence's blocks, some with cached content; returns False if there are
        not enough to leave `spare` ones."""
        names = self._names(sequence)
        hits = self.pool.find(names)
        pool, shares = self.pool, self.config.shares_blocks
        kept = [block for block in hits if shares or pool.holders(block) == 0]
        copied = [block for block in hits if not shares and pool.holders(block) > 0]
        reserves = self.config.admission == "reserve"
        known = len(sequence.tokens) + len(sequence.given)
        needed = blocks_for(sequence.limit if reserves else known) - len(kept)
        idle = sum(pool.holders(block) == 0 for block in kept)
        if needed + (0 if reserves else spare) > pool.free - idle:
            self._short = True
            return False
        for block in (*kept, *copied):
            pool.hold(block)
        fresh = pool.allocate(needed)
        staying = set(kept)
        sequence.blocks = [block if block in staying else fresh.pop() for block in hits]
        sequence.blocks += reversed(fresh)
        sequence.hits, sequence.pinned = tuple(hits), copied
        sequence.sent = sequence.done = len(hits) * BLOCK_TOKENS
        self._note_cached(sequence)
        # Copies need not be findable while their originals are.
        sequence.registered = len(hits)
        self.offload.touch(names[: len(hits)])
        if self.offload.find(names[len(hits) : len(hits) + 1]):
            self._want(sequence)
        return True

    def compose(self, running: dict[int, Sequence], step: PlannedStep) -> list[Sequence]:
        """Fill `step`; returns the preempted sequences, which have lost all their blocks.

        `running` is in the order in which to serve sequences, and is reordered here.
        """
        preempted: list[Sequence] = []
        self._load(step)
        decoding = sum(s.awaiting or s.can_decode for s in running.values())
        room = self._pressure.positions
        if any(_unread(sequence) > 0 for sequence in running.values()):
            # However many requests decode, prompts get their part of each step.
            room -= room // 2
        share = min(-(-decoding // self.max_in_flight), room)
        served = list(running.values())
        if self.shared:
            debtors = self._credit.debtors(served)
            served = fair_share.for_shared_step(
                each
                for each in served
                if not self._waits(each) and not (_unread(each) and each.request.source in debtors)
            )
        for sequence in served:
            if len(step.rows) >= share:
                break
            if sequence in preempted or not sequence.can_decode or not step.accepts(sequence):
                continue
            if sequence.given:
                continue
            if self._grow(sequence, running, preempted):
                draft_tokens = (
                    self._guess(sequence, room - len(step.tokens) - 1) if share == 1 else ()
                )
                if draft_tokens is None:
                    continue
                self._take(sequence, 1, running, step, draft_tokens)
        prompts = [
            sequence
            for sequence in served
            if sequence not in preempted and not self._waits(sequence) and _unread(sequence) > 0
        ]
        work = self.budget - work_of(step.rows)
        room = self._pressure.positions - len(step.tokens)
        decodes = len(step.rows)
        for sequence, count in self._divide(prompts, work, room):
            if not step.accepts(sequence):
                continue
            if sequence.prefill_left > 0:
                self._take(sequence, count, running, step)
            elif (most := min(count, MAX_SCORED - step.scored)) > 0:
                # These are guesses that always come true.
                self._take(sequence, 1, running, step, sequence.given[: most - 1])
        if self.shared and step.rows:
            spent: defaultdict[str, float] = defaultdict(float)
            for row in step.rows[decodes:]:
                spent[running[row.request].request.source] += work_of([row])
            self._credit.charge(spent, self.budget)
        step.store = self._store
        if step.rows or self._short:
            # Avoid resending these in a step of their own: a stage in trouble would fail it again
            # at once.
            step.store = step.store or self.offload.again("store")
            step.load = step.load or self.offload.again("load")
        return preempted

    def _waits(self, sequence: Sequence) -> bool:
        """Whether a new request waits while another one computes the beginning of its prompt.

        It then takes that from the cache.
        """
        if sequence.opened or sequence.loading:
            return False
        names, known = self._names(sequence), len(sequence.hits)
        news = known < len(names) and self.pool.block_of(names[known]) is not None
        if news or not sequence.blocks:
            self._give_back(sequence)
            if not self._allocate(sequence, spare=0):
                return True
        left = names[len(sequence.hits) :]
        for name in left:
            self._coming.setdefault(name, sequence)
        return bool(left) and self._coming[left[0]] is not sequence

    def _divide(
        self, prompts: Items[Sequence], work: float, room: int
    ) -> list[tuple[Sequence, int]]:
        """Divide `work`, but at least that of a block, among prompts: say how many positions of
        each to run, at most `room` together.

        The shortest go first. Half is kept for the oldest, so that newcomers never starve it.
        """
        if not prompts:
            return []
        work = max(work, BLOCK_TOKENS * max(work_at(sequence.sent) for sequence in prompts))
        counts: dict[Sequence, int] = {}
        oldest = min(prompts, key=lambda sequence: sequence.admitted)
        shortest = sorted(prompts, key=_unread)
        for sequence, share in ((oldest, 0.5), *((each, 1.0) for each in shortest)):
            before, each = counts.get(sequence, 0), work_at(sequence.sent)
            most = min(_unread(sequence), self.config.prefill_chunk) - before
            count = int(min(most, math.ceil(room * share), work * share / each))
            if count > 0:
                counts[sequence] = before + count
                work, room = work - count * each, room - count
        return list(counts.items())

    def progressed(self, sequence: Sequence) -> None:
        """Register blocks that have become full now that `sequence.done` has grown."""
        full = sequence.done // BLOCK_TOKENS
        if self.config.prefix_cache and full > sequence.registered:
            names = sequence.hashes.of(sequence.tokens, full)
            for place in range(sequence.registered, full):
                self.pool.register(sequence.blocks[place], names[place])
            self.offload.computed(names[sequence.registered :])
            self._forget_coming(sequence, names[sequence.registered :])
            sequence.registered = full

    def ended(self, sequence: Sequence, *, intact: bool) -> None:
        """Free an ended sequence's blocks. Unless `intact`, a stage has lost what they held."""
        if not intact:
            for block in sequence.blocks:
                self.pool.forget(block)
        self._give_back(sequence)

    def copied(self, event: int, stage: int, failed: Iterable[int]) -> list[Sequence]:
        """Record that a stage has finished a second-tier copy, except for the slots `failed`.

        Returns the sequences whose load failed; they have lost all their blocks.
        """
        broken = []
        for part, intact in self.offload.done(event, stage, failed):
            sequence = self._loading.pop(part.request, None)
            if sequence is None:
                continue
            if intact:
                sequence.sent = sequence.done = (part.place + len(part.blocks)) * BLOCK_TOKENS
                self._note_cached(sequence)
                self.progressed(sequence)
                self._want(sequence)
            else:
                self._give_back(sequence)
                broken.append(sequence)
        return broken

    def starved(self, positions: int, running: int) -> bool:
        """Make smaller steps: a stage had no memory for one of `positions` positions while
        `running` requests ran. Returns False if they cannot get smaller."""
        return self._pressure.shrink(positions, running)

    def be_careful(self) -> None:
        """Start with smaller steps."""
        self._pressure.shrink(self._pressure.positions, 1)

    def eased(self) -> None:
        """Record a finished step when no request is still restarting for lack of memory."""
        self._pressure.ease()

    def oldest_copy(self) -> int | None:
        """The number of the oldest copy under way; numbers only grow."""
        return self.offload.oldest

    def lost(self, step: PlannedStep) -> list[int]:
        """Handle a step that a stage may have missed; returns the requests waiting for its load."""
        self.offload.lost(step.store)
        return [part.request for part in self.offload.lost(step.load)]

    @staticmethod
    def _note_cached(sequence: Sequence) -> None:
        # After a preemption it would find what it has computed itself.
        if not sequence.preemptions:
            sequence.cached = sequence.done

    def _names(self, sequence: Sequence) -> list[BlockHash]:
        """Hashes of the blocks that need no computing if they are cached."""
        task = sequence.request.task
        if not self.config.prefix_cache or (isinstance(task, Embed) and task.pooling in WHOLE):
            return []
        # The last token must always be fed, because its logits are needed.
        full = (len(sequence.tokens) - 1) // BLOCK_TOKENS
        return sequence.hashes.of(sequence.tokens, full)

    def _want(self, sequence: Sequence) -> None:
        sequence.loading = True
        self._wanting[sequence.number] = sequence

    def _load(self, step: PlannedStep) -> None:
        """Start loads as far as there is room; sequences with nothing more to load may run."""
        room = MAX_LOADING_BLOCKS - self.offload.loads_under_way()
        parts = []
        for sequence in list(self._wanting.values()):
            if room <= 0:
                break
            del self._wanting[sequence.number]
            place = sequence.done // BLOCK_TOKENS
            slots = tuple(self.offload.find(self._names(sequence)[place : place + room]))
            if not slots:
                sequence.loading = False
                continue
            self._open(sequence, step)
            blocks = tuple(sequence.blocks[place : place + len(slots)])
            parts.append(Part(sequence.number, place, blocks, slots))
            self._loading[sequence.number] = sequence
            room -= len(slots)
        if parts:
            step.load = self.offload.load(parts)

    def _guess(self, sequence: Sequence, room: int) -> Items[int] | None:
        """Guess up to `room` next tokens, as many as fit into the sequence's own blocks. None if it
        is to wait for the draft."""
        known = len(sequence.tokens)
        most = min(
            MAX_DRAFT_TOKENS,
            sequence.limit - known - 1,
            len(sequence.blocks) * BLOCK_TOKENS - known,
            room,
        )
        if most <= 0 or sequence.request.sampling.needs_history:
            return []
        draft_tokens: list[int] = []
        if self.draft_tokens:
            if sequence.proposer is None:
                sequence.proposer = self._new_proposer()
            draft_tokens = sequence.proposer.guess(sequence.tokens, min(most, self.draft_tokens))
            if self.draft and sequence.proposer.rate < self.draft.rate_of(sequence.number):
                draft_tokens = []
        sequence.looked_up = bool(draft_tokens)
        if not draft_tokens and self.draft is not None:
            return self.draft.guess(sequence, most)
        # Nothing follows an end token, so there is no point in running it.
        end = next(
            (i for i, token in enumerate(draft_tokens) if token in sequence.request.eos),
            len(draft_tokens),
        )
        return draft_tokens[:end]

    def _take(
        self,
        sequence: Sequence,
        count: int,
        running: dict[int, Sequence],
        step: PlannedStep,
        draft_tokens: Items[int] = (),
    ) -> None:
        self._open(sequence, step)
        step.take(sequence, count, sample=sequence.can_decode, draft_tokens=draft_tokens)
        # Sequences that were not served come first next time.
        running[sequence.number] = running.pop(sequence.number)

    def _open(self, sequence: Sequence, step: PlannedStep) -> None:
        step.open(sequence)
        self.pool.drop(sequence.pinned)
        sequence.pinned = []

    def _grow(
        self, sequence: Sequence, running: Mapping[int, Sequence], preempted: list[Sequence]
    ) -> bool:
        """Get a block for the next position; False if the sequence must wait or was preempted."""
        while sequence.sent >= len(sequence.blocks) * BLOCK_TOKENS:
            if self.pool.free:
                sequence.blocks += self.pool.allocate(1)
                return True
            if self.offload.copying:
                # A copy under way will free blocks.
                self._short = True
                return False
            others = [each for each in running.values() if each not in preempted]
            if (victim := fair_share.victim_for_growth(sequence, others)) is None:
                return False
            self._give_back(victim)
            preempted.append(victim)
            if victim is sequence:
                return False
        return True

    def _forget_coming(self, sequence: Sequence, names: Iterable[BlockHash]) -> None:
        for name in names:
            if self._coming.get(name) is sequence:
                del self._coming[name]

    def _give_back(self, sequence: Sequence) -> None:
        self._forget_coming(sequence, self._names(sequence)[sequence.registered :])
        self._wanting.pop(sequence.number, None)
        self._loading.pop(sequence.number, None)
        self.pool.drop(sequence.pinned)
        self.pool.drop(sequence.blocks)
        sequence.pinned, sequence.blocks = [], []


MIN_POSITIONS = 16
EASE_STEPS, MAX_EASE_STEPS = 32, 4096


class Pressure:
    """Limits the `positions` in a step and the `running` requests while memory is short."""

    def __init__(self, positions: int, running: int) -> None:
        """Start with the highest limits there may ever be."""
        self.positions, self.running = positions, running
        self._most = positions, running
        self._good, self._needed = 0, EASE_STEPS

    def shrink(self, positions: int, running: int) -> bool:
        """Lower the limits: a step of `positions` had no memory while `running` requests ran.

        Prefill chunks shrink first because that costs least; then fewer requests run at once.
        Returns False if the limits cannot get lower.
        """
        if positions > MIN_POSITIONS:
            self.positions = min(self.positions, max(MIN_POSITIONS, positions // 4))
        elif running > 1:
            self.running = min(self.running, running // 2)
        else:
            return False
        self._good, self._needed = 0, min(2 * self._needed, MAX_EASE_STEPS)
        return True

    def ease(self) -> None:
        """Count a step without a shortage; enough of them in a row raise the limits.

        Every shortage doubles that number, so that a full device is tested ever less often.
        """
        if (self.positions, self.running) == self._most:
            return
        self._good += 1
        if self._good >= self._needed:
            self._good = 0
            self.positions = min(2 * self.positions, self._most[0])
            self.running = min(2 * self.running, self._most[1])


class NeverFits(Exception):
    """The prompt leaves no KV capacity for an answer, even when it runs alone."""


class Scheduler:
    """Every added request ends exactly once: by a `Generated` with a finish, by `cancel` returning
    True, or by being listed by `expire` or `step_failed`. To give up all requests at once, discard
    the scheduler; a new one starts a new session."""

    def __init__(self, policy: Continuous, *, max_waiting: int = 16384) -> None:
        self.policy = policy
        self._queue = WaitingQueue(max_waiting)
        self._running: dict[int, Sequence] = {}
        self._releases: list[int] = []
        self._lost_releases: list[int] = []
        self._in_flight: dict[int, PlannedStep] = {}
        # Requests that restarted for lack of memory; steps in flight that include them and must
        # fail; and whether to wait until nothing is in flight.
        self._starved: set[int] = set()
        self._doomed: set[int] = set()
        self._settling = False
        self._next_step = 0
        self._greets = False
        self._admitted = 0
        self._deadlines: list[tuple[float, int]] = []

    @property
    def waiting(self) -> int:
        return len(self._queue)

    @property
    def running(self) -> int:
        """The number of admitted requests, including those that wait for the second tier."""
        return len(self._running)

    @property
    def requests(self) -> list[int]:
        """Numbers of all requests that have not ended."""
        return [*self._running, *self.queued]

    @property
    def queued(self) -> list[int]:
        """Numbers of the waiting requests, in order of arrival."""
        return self._queue.numbers

    def greet(self) -> None:
        """Send a step even if it is empty, so that stages forget everything from before this
        scheduler."""
        self._greets = True

    def add(self, request: EngineRequest) -> None:
        """Queue a request. It ends with "length" after `max_new` tokens, or when it fills the KV
        cache. Raises `QueueFull` and `NeverFits`."""
        if not request.tokens or request.max_new < 1:
            raise ValueError("a request needs at least one token and room for one more")
        sequence = Sequence(request, self.policy.hashes(request.cache_salt))
        capacity = self.policy.capacity
        if (known := len(sequence.tokens) + len(sequence.given)) >= capacity:
            raise NeverFits(f"it has {known} tokens, but this pipeline's KV cache holds {capacity}")
        sequence.limit = min(sequence.limit, capacity)
        self._queue.push(sequence)
        insort(self._deadlines, (request.deadline, request.number))

    def cancel(self, number: int) -> bool:
        """Drop a request in any state; returns False if it has already ended."""
        if number in self._running:
            self._end(self._running[number])
            return True
        sequence = self._queue.remove(number)
        if sequence is not None:
            self._forget_deadline(sequence)
        return sequence is not None

    def expire(self, now: float) -> list[int]:
        """End the requests whose deadline has passed; returns their numbers."""
        late = [n for _, n in self._deadlines[: bisect_right(self._deadlines, (now, math.inf))]]
        for number in late:
            self.cancel(number)
        return late

    @property
    def next_deadline(self) -> float:
        """When `expire` will next have something to do; infinity if never."""
        return self._deadlines[0][0] if self._deadlines else math.inf

    @property
    def only_prefills(self) -> bool:
        """Whether requests run, and all of them are still in their prompts."""
        running = self._running.values()
        return bool(running) and all(sequence.prefill_left > 0 for sequence in running)

    def next_step(self) -> PlannedStep | None:
        """Return the next step to send; None if there is nothing to do or enough is in flight.

        A step without rows only carries releases and copies; it still goes through all stages, in
        order.
        """
        if len(self._in_flight) >= self.policy.max_in_flight:
            return None
        if self._settling and self._in_flight:
            return None
        self._settling = False
        self.policy.begin()
        self._admit()
        step = PlannedStep(self._next_step)
        for sequence in self.policy.compose(self._running, step):
            self._preempt(sequence)
        if step.is_empty and not (self._running or self._in_flight):
            step.store = self.policy.offload.keep(KEPT_BLOCKS)
        if step.is_empty and not self._releases and not self._greets:
            return None
        self._greets = False
        releases, self._releases = self._releases, []
        if not step.is_empty:
            # Resend these only with other work: a stage in trouble would fail them at once again.
            releases, self._lost_releases = releases + self._lost_releases, []
        step.releases = list(dict.fromkeys(releases))
        self._next_step += 1
        self._in_flight[step.number] = step
        return step

    def step_done(self, number: int, sampled: Iterable[SampledToken]) -> list[Generated]:
        """Accept a step's tokens. Unknown steps and tokens that are not due are ignored."""
        step = self._in_flight.pop(number, None)
        if step is None:
            return []
        drawn: dict[int, list[SampledToken]] = {}
        for item in sampled:
            drawn.setdefault(item.request, []).append(item)
        results = []
        for row in step.rows:
            sequence = self._running.get(row.request)
            if sequence is None or row.position != sequence.done:
                continue
            result = None
            if row.num_samples:
                result = self._accept(sequence, row, drawn.get(row.request, []))
            else:
                sequence.done += row.count
            self.policy.progressed(sequence)
            if result is not None:
                results.append(result)
                if result.finish is not None or result.failure:
                    self._end(sequence)
        self._doomed.discard(number)
        self._starved = {n for n in self._starved if n in self._running or n in self._queue}
        if not self._starved:
            self.policy.eased()
        return results

    def step_failed(
        self, number: int, also: Iterable[int] = (), *, starved: bool = False
    ) -> list[int]:
        """End the requests of step `number`, which a stage did not run, and those in `also`.

        If the stage was `starved` of memory, they return to the queue instead and restart in
        smaller steps, as long as steps can get smaller. Returns the requests that have ended.
        """
        lost = list(also)
        step = self._in_flight.pop(number, None)
        if step is not None:
            lost += [row.request for row in step.rows]
            lost += self.policy.lost(step)
            # Stages after the failed one missed these. Repeating a release is harmless, except for
            # a request opened again since: such a stage refuses to open it, so it ends too.
            self._lost_releases += step.releases
            lost += [n for n in step.releases if n in self._running and self._running[n].opened]
        there = [self._running[n] for n in dict.fromkeys(lost) if n in self._running]
        positions = sum(row.count for row in step.rows) if step is not None else 0
        if number in self._doomed or (
            starved and positions and self.policy.starved(positions, len(self._running))
        ):
            self._begin_again(number, there)
            return []
        for sequence in there:
            self._end(sequence, intact=False)
        return [sequence.number for sequence in there]

    def found(self, stage: int, names: Mapping[int, BlockHash]) -> None:
        """Record which blocks a stage's second tier holds from earlier sessions, by slot."""
        self.policy.offload.found(stage, names)

    def copied(self, event: int, stage: int, failed: Iterable[int] = ()) -> None:
        """Record that a stage has finished a copy, except for the slots `failed`.

        Requests whose load failed return to the queue and are computed again.
        """
        for sequence in self.policy.copied(event, stage, failed):
            self._preempt(sequence)

    def _admit(self) -> None:
        while (first := self._queue.first()) is not None:
            sequence = first
            if not self.policy.admit(first, self._running):
                # What one source cannot get must not hold up another that has had less.
                sequence = self._queue.least_served(first)
                for victim in self.policy.make_way(sequence, self._running):
                    self._preempt(victim)
                if not self.policy.admit(sequence, self._running):
                    return
            self._queue.take(sequence, in_turn=sequence is first)
            self._admitted += 1
            sequence.admitted = self._admitted
            self._running[sequence.number] = sequence

    @staticmethod
    def _accept(sequence: Sequence, row: Row, drawn: Iterable[SampledToken]) -> Generated | None:
        """Accept drawn tokens up to and including the first one that differs from its guess.

        A draw depends only on its position and the logits there, which are right if all earlier
        guesses were. So these are exactly the tokens of as many steps without guesses.
        """
        draft_tokens, sequence.draft_tokens = sequence.draft_tokens, []
        taken: list[SampledToken] = []
        finish: Finish | None = None
        failure = None
        right, due = 0, len(sequence.tokens)
        for item in drawn:
            if item.position != due + right:
                continue
            sequence.awaiting = False
            if item.failure:
                failure = item.failure
                break
            if item.token in sequence.request.eos and not sequence.given:
                finish = "stop"
                break
            taken.append(item)
            sequence.tokens.append(item.token)
            if len(sequence.tokens) >= sequence.limit:
                finish = "length"
                break
            if right == len(draft_tokens) or draft_tokens[right] != item.token:
                break
            right += 1
        else:
            # Draws are missing, so the last token must be fed again.
            right = max(right - 1, 0)
        # Positions of wrong guesses are sent again with other tokens.
        sequence.sent = sequence.done = row.position + row.count - len(draft_tokens) + right
        if sequence.proposer is not None:
            sequence.proposer.learn(len(draft_tokens) if sequence.looked_up else 0, right)
        if sequence.awaiting:
            return None
        tokens = tuple(item.token for item in taken)
        logprobs = tuple(item.logprobs for item in taken if item.logprobs is not None)
        cached, sequence.cached = sequence.cached, 0
        vector = taken[0].vector if taken else b""
        return Generated(sequence.number, tokens, finish, logprobs, cached, failure, vector)

    def _preempt(self, sequence: Sequence) -> None:
        """Requeue a sequence without blocks; what it has generated is now part of its prompt."""
        del self._running[sequence.number]
        if sequence.opened:
            self._releases.append(sequence.number)
        sequence.preemptions += 1
        sequence.reset()
        self._queue.put_back(sequence)

    def _begin_again(self, failed: int, sequences: Items[Sequence]) -> None:
        """Requeue sequences, and send nothing until all steps after `failed` have come back: a
        stage no longer knows these requests, and must not see them opened again before that."""
        self._doomed.discard(failed)
        self._settling = True
        numbers = {sequence.number for sequence in sequences}
        for sequence in sequences:
            self.policy.ended(sequence, intact=False)
            self._preempt(sequence)
        self._starved |= numbers
        for step in self._in_flight.values():
            if step.number > failed and any(row.request in numbers for row in step.rows):
                self._doomed.add(step.number)

    def _end(self, sequence: Sequence, *, intact: bool = True) -> None:
        """End a sequence. Steps in flight still include it; stages get its release after them."""
        del self._running[sequence.number]
        self._forget_deadline(sequence)
        self.policy.ended(sequence, intact=intact)
        if sequence.opened:
            self._releases.append(sequence.number)

    def _forget_deadline(self, sequence: Sequence) -> None:
        entry = sequence.request.deadline, sequence.number
        del self._deadlines[bisect_left(self._deadlines, entry)]
