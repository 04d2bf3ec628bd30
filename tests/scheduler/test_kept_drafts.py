"""A whole model keeps its drafts, and the scheduler learns them only with their samples."""

import dataclasses
import random

import pytest
from msgspec.structs import replace

from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.placeholders import fill_drafts, resolve_draft
from pxd.scheduler.scheduler import Scheduler
from pxd.scheduler.scheduler_config import StepLimits
from pxd.wire import MAX_MTP_ROWS, PLACEHOLDER, Drafts
from tests.scheduler.configs import scheduler_config
from tests.scheduler.pipeline import (
    EOS,
    FillingPipeline,
    Oracle,
    SharingPipeline,
    answer,
    request,
)

OPEN = [PLACEHOLDER] * 3


@pytest.mark.parametrize(
    ("planned", "kept", "verified"),
    [
        (OPEN, [1, 2, 3], [1, 2, 3]),
        (OPEN[:2], [1, 2, 3], [1, 2]),
        (OPEN, [], []),
        ([1, 2, 3, 4, 5], [1, 2, 3], [1, 2, 3, 4, 5]),
        ([1, 9, 3, 4, 5], [1, 2, 3], [1, 2, 3]),
        ([1, 9], [], [1, 9]),
        ([], [1, 2, 3], []),
    ],
)
def test_prompt_lookup_stays_only_if_it_extends_the_kept_draft(planned, kept, verified):
    assert resolve_draft(planned, kept) == verified


class KeepingPipeline:
    """Its drafter is often wrong, proposes an EOS now and then, and sometimes has no draft."""

    def __init__(self, blocks, dice):
        self.stages = SharingPipeline(blocks)
        self._filling = FillingPipeline(self.stages)
        self._dice = dice
        self.num_verified = 0

    def _draft(self, step, row, token):
        dice = self._dice
        is_open = row.request_id in self.stages.open and row.request_id not in step.releases
        if not is_open or row.num_samples != row.num_tokens or dice.random() < 0.1:
            return None
        right = answer([*self.stages.known(row.request_id)[: row.position], token], 3)
        tokens = (token if dice.random() < 0.8 else dice.choice([0, EOS]) for token in right)
        return Drafts(tuple(tokens), 0.0)

    def run(self, step):
        kept = {}
        if step.keeps_drafts and not step.is_ahead:
            start = 0
            for row in step.rows:
                if drafts := self._draft(step, row, step.tokens[start]):
                    kept[row.request_id] = drafts
                start += row.num_tokens
            filled, _ = fill_drafts(*step.to_frame("p", 0), kept)
            step = dataclasses.replace(step, rows=[*filled.rows], tokens=[*filled.token_ids])
            self.num_verified += sum(max(row.num_samples - 1, 0) for row in step.rows)
        sampled = self._filling.run(step)
        return [replace(sample, drafts=kept.pop(sample.request_id, None)) for sample in sampled]


@pytest.mark.parametrize("seed", range(12))
def test_answers_are_those_of_plain_decoding(seed):
    dice = random.Random(seed)
    blocks = dice.choice([3, 5, 20])
    config = scheduler_config(
        kv_tokens=blocks * BLOCK_TOKENS,
        shares_blocks=True,
        runs_ahead=True,
        has_mtp=True,
        max_drafting_requests=MAX_MTP_ROWS,
    )
    scheduler = Scheduler(config, Oracle)
    pipeline = KeepingPipeline(blocks, dice)
    prompts = [[100 + number] * dice.randint(1, 70) for number in range(dice.randint(1, 4))]
    expected = {
        number: answer(prompt, dice.randint(20, 50)) for number, prompt in enumerate(prompts)
    }
    for number, prompt in enumerate(prompts):
        stops = dice.random() < 0.5
        scheduler.add(request(number, prompt, len(expected[number]) + 9 * stops, eos={EOS}))
        if stops:
            pipeline.stages.ends[number] = len(prompt) + len(expected[number])
    answers = {number: [] for number in expected}
    while step := scheduler.schedule(StepLimits(max_draft_tokens=dice.choice([0, 2, 7, 7, 7]))):
        for result in scheduler.step_done(step.number, pipeline.run(step)):
            answers[result.request_id] += result.tokens
    assert answers == expected
    assert pipeline.num_verified
    assert scheduler.kv_cache.pool.num_used == 0
