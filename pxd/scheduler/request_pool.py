"""Moves requests between the queue and the running ones: admission, preemption and release.

A request is admitted once its prompt fits in the KV cache. When blocks run out, the lowest-ranked
request is preempted and recomputed later; `preemption.py` chooses it.

Invariants:
- A request that has not ended is in either `waiting` or `running`.
- It stops running only through `stop_running`, which queues its release and frees its blocks. One
  in `saving` stays open on the stages, with its blocks, until its checkpoints are saved.
"""

from pxd.scheduler import preemption
from pxd.scheduler.background import AdmissionQueue
from pxd.scheduler.blocks import blocks_for
from pxd.scheduler.kv_cache import KVCacheManager
from pxd.scheduler.memory_pressure import MemoryPressure
from pxd.scheduler.requests import Sequence
from pxd.scheduler.scheduler_config import SchedulerConfig


class RequestPool:
    """The requests of a scheduler, and the memory that they share."""

    def __init__(self, config: SchedulerConfig) -> None:
        self.config = config
        self.kv_cache = KVCacheManager(config)
        self.pressure = MemoryPressure(config.step_tokens, config.max_running)
        self.waiting = AdmissionQueue(config.max_waiting)
        # By request id, in the order in which to serve them.
        self.running: dict[int, Sequence] = {}
        # Ended requests whose last checkpoint is due or in flight.
        self.saving: dict[int, Sequence] = {}
        self.releases: list[int] = []  # the requests that the next step tells the stages to free
        self._num_admitted = 0

    def list_running(self, *, with_background: bool) -> list[Sequence]:
        return [seq for seq in self.running.values() if with_background or not seq.is_background]

    def admit(self) -> None:
        """Move waiting requests to running, as long as their prompts fit.

        Nothing is reserved for the output, so a large `max_tokens` delays nobody. If the chosen
        request does not fit, later ones of its tenant wait behind it, even small ones.
        """
        while (first := self.waiting.front.peek()) is not None:
            queue = self.waiting.front
            sequence = first
            if not self._try_allocate(first):
                if self.kv_cache.is_waiting_for_store:
                    return
                background = [seq for seq in self.running.values() if seq.is_background]
                if background and not first.is_background:
                    victim = preemption.choose_least_urgent(background)
                    if victim is None:
                        return  # Their steps are still in flight.
                    self.preempt(victim)
                    continue
                # A tenant whose request does not fit must not block one that was served less.
                sequence = queue.peek_least_served(first)
                victims = self._choose_victims(sequence)
                for victim in victims:
                    self.preempt(victim)
                nothing_changed = sequence is first and not victims
                if nothing_changed or not self._try_allocate(sequence):
                    return
            queue.admit(sequence, in_turn=sequence is first)
            self._num_admitted += 1
            sequence.admission_order = self._num_admitted
            self.running[sequence.request_id] = sequence

    def _try_allocate(self, sequence: Sequence) -> bool:
        # A block stays free for each running request, or one would soon be preempted.
        return self.num_free_slots > 0 and self.kv_cache.allocate(
            sequence, watermark=len(self.running)
        )

    @property
    def num_free_slots(self) -> int:
        """How many more requests may run. On some engines, a snapshot takes a request's slot."""
        num_free = self.pressure.max_running - len(self.running) - len(self.saving)
        if self.config.capabilities.snapshot_takes_request_slot:
            num_free -= sum(1 for seq in self.running.values() if seq.has_snapshot)
        return num_free

    def awaits_preemption(self) -> bool:
        """Whether `admit` may displace another tenant's request, once no step is in flight."""
        queue = self.waiting.front
        first = queue.peek()
        if first is None:
            return False
        return bool(self._choose_victims(queue.peek_least_served(first), only_idle=False))

    def _choose_victims(self, sequence: Sequence, *, only_idle: bool = True) -> list[Sequence]:
        """Choose sequences to preempt for `sequence`, among tenants over their fair share."""
        num_blocks = blocks_for(sequence.num_known_tokens)
        num_running = len(self.running)
        return preemption.choose_victims_for_admission(
            (seq for seq in self.running.values() if seq.is_background == sequence.is_background),
            sequence.request.tenant,
            num_blocks,
            missing_blocks=num_blocks + num_running - self.kv_cache.pool.num_free,
            missing_slots=num_running + 1 - self.pressure.max_running,
            ref_count=self.kv_cache.pool.ref_count,
            only_idle=only_idle,
        )

    def append_slot_or_preempt(self, sequence: Sequence) -> bool:
        """Get a slot for the next token, preempting others if need be. Returns False if the
        sequence must wait or was preempted itself."""
        while not self.kv_cache.append_slot(sequence):
            if self.kv_cache.pool.num_free or self.kv_cache.offload.is_copying or self.saving:
                return False  # A block is to be had once a copy or a step is done.
            victim = preemption.choose_victim_for_decode(sequence, list(self.running.values()))
            if victim is None:
                return False
            self.preempt(victim)
            if victim is sequence:
                return False
        return True

    def preempt(self, sequence: Sequence) -> None:
        """Free a sequence's blocks and requeue it; its output so far becomes part of its prompt."""
        self.stop_running(sequence)
        sequence.num_preemptions += 1
        sequence.reset()
        self.waiting.queue_of(sequence).requeue_preempted(sequence)

    def stop_running(self, sequence: Sequence) -> None:
        del self.running[sequence.request_id]
        if sequence.request_id not in self.saving:
            self.release(sequence)

    def release(self, sequence: Sequence) -> None:
        """Free a sequence's blocks. The stages get its release after the steps now in flight."""
        self.saving.pop(sequence.request_id, None)
        self.kv_cache.free(sequence)
        if sequence.is_announced:
            self.releases.append(sequence.request_id)
