"""Chooses the rows of a step.

A step takes an even share of the running requests' decodes, and fills up with prefill chunks
(Sarathi-Serve, Agrawal et al. 2024), so that every pipeline stage stays busy. A prefill pauses at
an image until the image is encoded. On some engines, it stops before the prompt's last token, which
then runs as a decode.

Recurrent state and sliding windows cannot be truncated like KV. A *snapshot* is a copy of them from
before draft tokens, which is restored if those are rejected.
"""

import math
from collections.abc import Sequence as Items

from pxd.request_options import EncoderPass, Generate
from pxd.scheduler import fair_share
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for
from pxd.scheduler.chunked_prefill import (
    choose_prefill_work,
    limit_lone_prompt,
    plan_prefill_chunks,
)
from pxd.scheduler.passes import find_pass_starts
from pxd.scheduler.pipeline_depth import Room
from pxd.scheduler.request_pool import RequestPool
from pxd.scheduler.requests import Sequence
from pxd.scheduler.scheduler_config import SchedulerConfig, StepLimits
from pxd.scheduler.speculation import DraftPlan, Speculator, take_mtp_tokens
from pxd.scheduler.speculation_policy import Decodes
from pxd.units import cdiv
from pxd.wire import MAX_DRAFT_TOKENS, MAX_SCORED

MIN_ENCODER_TOKENS = 512
"""A step of an embedding or reranking model may have this many tokens, unless memory is short. Its
measured speed can allow more."""


class StepFiller:
    """Adds rows of the running requests to steps, and may preempt some to make room."""

    def __init__(self, requests: RequestPool, speculator: Speculator) -> None:
        self._requests = requests
        self._kv_cache = requests.kv_cache
        self._waiting = requests.waiting
        self._running = requests.running
        self._speculator = speculator
        self.prefill_credit = fair_share.PromptCredit()

    @property
    def _config(self) -> SchedulerConfig:
        return self._requests.config

    def fill(
        self, step: PlannedStep, sequences: Items[Sequence], limits: StepLimits, room: Room
    ) -> None:
        """Add decodes of `sequences` to a step, and then prefill chunks."""
        is_encoder_model = any(isinstance(seq.request.task, EncoderPass) for seq in sequences)
        if is_encoder_model:
            self._add_whole_prompts(step, sequences, limits)
            return
        token_budget, even_rows = self._compute_decode_budget(sequences)
        plan = self._speculator.plan(sequences, even_rows, limits)
        # One large batch can be faster than several small ones in flight. The decodes that are
        # ready then wait until the others have come back.
        awaited = sequences if plan.rows > even_rows else ()
        if self._is_one_batch_faster(sequences, even_rows, limits):
            plan = plan._replace(
                rows=min(len(sequences), token_budget, self._config.step_samples - 1)
            )
            # New prompts keep ending, so waiting for their first tokens might never end.
            awaited = awaited or [seq for seq in sequences if seq.num_sent == seq.num_computed + 1]
        awaits_full_batch = not step.is_ahead and any(
            seq.is_generating and seq.is_awaiting_token for seq in awaited
        )
        if room.for_decodes and not awaits_full_batch:
            limit = limits.max_tenant_decodes
            served = fair_share.limit_decodes(sequences, limit, is_ahead=step.is_ahead)
            self._add_decodes(step, served, limits, token_budget, plan)
        if room.for_chunks and not (room.keeps_chunks_apart and step.rows):
            self._add_prefills(step, sequences, limits)
            step.is_apart |= room.keeps_chunks_apart and bool(step.rows)
        if plan.num_drafted is not None:
            self._speculator.ask_for_drafts(step, self._running, plan)

    def _is_one_batch_faster(
        self, sequences: Items[Sequence], even_rows: int, limits: StepLimits
    ) -> bool:
        """Whether a GPU's graph of one shape gains more than stages that overlap."""
        config = self._config
        if config.stages == 1 or not config.capabilities.runs_ahead or limits.speculation is None:
            return False
        lengths = [len(seq.tokens) for seq in sequences if seq.is_generating]
        has_tenant_limit = len({seq.request.tenant for seq in sequences}) > 1
        max_rows = limits.max_tenant_decodes if has_tenant_limit else math.inf
        if not 1 < len(lengths) <= min(max_rows, config.step_samples - 1):
            return False
        num_steps = cdiv(len(lengths), max(even_rows, 1))
        spread = Decodes(sum(lengths) // len(lengths), len(lengths), num_steps)
        return limits.speculation.is_one_batch_faster(spread)

    def _compute_decode_budget(self, sequences: Items[Sequence]) -> tuple[int, int]:
        """Return how many tokens, drafts included, and how many rows a step's decodes may take."""
        token_budget = self._requests.pressure.max_tokens
        if any(sequence.num_prompt_left > 0 for sequence in sequences):
            # However many requests decode, they leave room for prompts that share the step.
            token_budget -= token_budget // 2
        num_decoding = sum(1 for seq in sequences if seq.is_awaiting_token or seq.can_decode)
        # Spread the decodes evenly over the steps in flight, so that every stage has work.
        max_decodes = min(math.ceil(num_decoding / self._config.max_in_flight), token_budget)
        # A step has logits for only `step_samples` tokens. Keep one free, so that decodes cannot
        # starve a request for prompt logprobs.
        max_decodes = min(max_decodes, self._config.step_samples - 1)
        return token_budget, max_decodes

    def _add_decodes(
        self,
        step: PlannedStep,
        sequences: Items[Sequence],
        limits: StepLimits,
        token_budget: int,
        plan: DraftPlan,
    ) -> None:
        is_alone = len(self._running) == 1
        max_drafts = 0
        if not step.is_ahead:
            max_drafts = self._limit_drafts_of_step(sequences, limits, token_budget, plan)
        for sequence in sequences:
            if len(step.rows) >= plan.rows:
                break
            if step.is_ahead and sequence.can_decode_ahead:
                if self._kv_cache.append_slot(sequence):
                    self._add_placeholder(step, sequence)
                continue
            if not self._can_decode(sequence, step) or not self._requests.append_slot_or_preempt(
                sequence
            ):
                continue
            if self._kv_cache.must_wait_for_checkpoint_blocks(sequence, 1):
                continue
            budget = self._limit_draft_tokens(sequence, max_drafts)
            if is_alone:
                draft_tokens = self._speculator.propose(sequence, budget, plan, limits)
            else:
                draft_tokens = take_mtp_tokens(sequence, budget, plan)
            if blocks_for(len(sequence.tokens) + len(draft_tokens)) > len(sequence.blocks):
                sequence.blocks += self._kv_cache.pool.allocate(1)
            sequence.has_snapshot = bool(draft_tokens)
            self._add_row(step, sequence, 1, draft_tokens)

    def _limit_drafts_of_step(
        self, sequences: Items[Sequence], limits: StepLimits, token_budget: int, plan: DraftPlan
    ) -> int:
        """Return how many draft tokens each of a step's decodes may have."""
        batch = [seq for seq in sequences if seq.can_decode and seq.is_generating][: plan.rows]
        if not batch or not plan.may_verify:
            return 0
        max_tokens = min(token_budget, self._config.step_samples - 1)
        count = min(max_tokens // plan.rows - 1, limits.max_draft_tokens, MAX_DRAFT_TOKENS)
        if len(batch) > 1:
            # All rows of a batch get the same number of drafts, that of the row with the fewest.
            for sequence in batch:
                budget = self._limit_draft_tokens(sequence, count)
                count = len(take_mtp_tokens(sequence, budget, plan))
        return count

    def _limit_draft_tokens(self, sequence: Sequence, count: int) -> int:
        """Return how many of `count` draft tokens can get KV slots that no request needs."""
        length = len(sequence.tokens)
        # A step yields one more token than it has drafts.
        count = min(count, sequence.max_length - length - 1)
        if count <= 0 or not self._can_snapshot(sequence):
            return 0
        # If blocks are scarce, draft tokens may only fill the sequence's last block.
        if (
            self._kv_cache.pool.num_free < len(self._running)
            or self._kv_cache.would_evict_unstored()
        ):
            count = min(count, blocks_for(length) * BLOCK_TOKENS - length)
        return self._kv_cache.checkpoints.limit_draft_tokens(sequence, count)

    def _add_whole_prompts(
        self, step: PlannedStep, sequences: Items[Sequence], limits: StepLimits
    ) -> None:
        """Fill an encoder's step. Its tokens attend to later ones, so no prompt is chunked, and the
        first is taken whatever its length."""
        waiting = [seq for seq in sequences if not seq.num_sent]
        work = choose_prefill_work(waiting, limits.work_budget, 0, limits, self._config)
        budget = min(self._requests.pressure.max_tokens, max(work, MIN_ENCODER_TOKENS))
        for sequence in self.prefill_credit.select(waiting, decoding=set()):
            count = len(sequence.tokens)
            fits = not step.rows or len(step.tokens) + count <= budget
            if fits and step.has_header_space_for(sequence):
                self._add_row(step, sequence, count)
        self._count_prompt_work(step, first_row=0)

    def _can_snapshot(self, sequence: Sequence) -> bool:
        """Whether the stages can snapshot a sequence's state without blocking a waiting request."""
        # Recurrent state cannot be truncated, so rejecting a draft needs a copy from before it.
        if not self._config.capabilities.snapshot_takes_request_slot:
            return True
        num_free = self._requests.num_free_slots
        if sequence.has_snapshot:
            num_free += 1  # The new snapshot replaces the old one.
        num_reserved = 1 if self._waiting else 0
        return num_free > num_reserved

    def _can_decode(self, sequence: Sequence, step: PlannedStep) -> bool:
        ready = (
            sequence.can_decode
            and not sequence.is_scoring_prompt
            and step.has_header_space_for(sequence)
        )
        # An earlier sequence's `append_slot_or_preempt` may have preempted this one.
        return ready and sequence.request_id in self._running

    def _add_prefills(
        self, step: PlannedStep, sequences: Items[Sequence], limits: StepLimits
    ) -> None:
        """Fill the rest of a step with chunks of the prompts whose turn it is."""
        prompts = []
        for sequence in sequences:
            if sequence.request_id not in self._running:
                continue  # A decode has just preempted it.
            was_loading = sequence.is_loading_kv
            must_wait = self._kv_cache.claim_or_await_prefix(sequence)
            if sequence.is_loading_kv and not was_loading:
                # Its load is too late for this step, and without a step there may be no next one.
                step.is_needed = True
            if not must_wait and sequence.num_prompt_left > 0:
                prompts.append(sequence)
        if not prompts:
            return
        # A chunk also pauses the requests that may not share its step. But background requests that
        # sit this step out are owed nothing.
        running = self._requests.list_running(
            with_background=any(seq.is_background for seq in sequences)
        )
        generating = [seq for seq in running if seq.is_generating]
        decoding = {seq.sender for seq in generating}
        prompts = self.prefill_credit.select(prompts, decoding)
        work = limits.work_budget - self._config.pass_cost.work(step.rows)
        if any(decoding - {seq.sender} for seq in prompts):
            work = 0  # Somebody else's output pauses only for the smallest worthwhile chunk.
        work = choose_prefill_work(prompts, work, len(generating), limits, self._config)
        tokens = self._requests.pressure.max_tokens - len(step.tokens)
        num_decodes = len(step.rows)
        max_scored = min(MAX_SCORED, self._config.step_samples - len(step.tokens))
        max_tokens = tokens
        if len(self._running) == 1 and not self._waiting:
            max_tokens = min(tokens, limit_lone_prompt(sequences[0], self._config))
        chunks = plan_prefill_chunks(prompts, work, max_tokens, self._config, step.rows)
        # A prompt's final chunk may include its last token too, and sample the first output token.
        num_spare_tokens = min(tokens - sum(count for _, count in chunks), max_scored)
        is_scoring = any(seq.is_scoring_prompt for seq in prompts)
        may_sample = len(chunks) <= num_spare_tokens and not is_scoring
        for sequence, planned in chunks:
            if not step.has_header_space_for(sequence):
                continue
            samples = may_sample and self._takes_last_token(sequence, planned)
            count = planned + 1 if samples else planned
            if self._kv_cache.must_wait_for_checkpoint_blocks(sequence, count):
                continue
            if sequence.num_prefill_left > 0:
                self._add_row(step, sequence, count)
            elif (num_scored := min(count, max_scored - step.num_scored)) > 0:
                # Prompt tokens that need logprobs run like draft tokens that are always accepted.
                self._add_row(step, sequence, 1, sequence.tokens_to_score[: num_scored - 1])
        self._count_prompt_work(step, first_row=num_decodes)
        if self._config.capabilities.attends_across_rows:
            step.pass_starts = find_pass_starts(step.rows, self._config.pass_cost)

    def _count_prompt_work(self, step: PlannedStep, first_row: int) -> None:
        """Note whose prompts a step has, so that `step_done` can charge them for its time."""
        for row in step.rows[first_row:]:
            sender = self._running[row.request_id].sender
            work = self._config.pass_cost.work([row])
            step.prompt_work[sender] = step.prompt_work.get(sender, 0.0) + work

    def _takes_last_token(self, sequence: Sequence, count: int) -> bool:
        """Whether a chunk of `count` tokens takes along the prompt's last, which follows it.

        Otherwise that token runs as a decode, without draft tokens. All decodes of a step have
        equally many, so the other requests would get no drafts in that step either.
        """
        end = sequence.num_sent + count
        return (
            self._config.capabilities.samples_with_prefill
            and end == len(sequence.tokens) - 1
            and isinstance(sequence.request.task, Generate)
            and end not in sequence.save_positions
        )

    def _add_row(
        self, step: PlannedStep, sequence: Sequence, count: int, draft_tokens: Items[int] = ()
    ) -> None:
        self._kv_cache.announce(sequence, step)
        step.add_row(sequence, count, draft_tokens)
        self._kv_cache.checkpoints.add_to_step(sequence, step)
        self._move_to_end(sequence)

    def _add_placeholder(self, step: PlannedStep, sequence: Sequence) -> None:
        self._kv_cache.announce(sequence, step)
        step.add_placeholder(sequence)
        sequence.has_snapshot = False
        self._move_to_end(sequence)

    def _move_to_end(self, sequence: Sequence) -> None:
        """Let the sequences that were not served come first next time."""
        self._running[sequence.request_id] = self._running.pop(sequence.request_id)
