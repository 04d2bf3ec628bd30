"""Several requests that draft at once, against each of them alone and against llama.cpp alone.

A wrong state seldom changes a tiny model's tokens, but it changes their log probabilities.
"""

import random
from collections.abc import Iterable, Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

pytest.importorskip("llama_cpp")

from pxd.backends.llama_cpp.context import LlamaContext
from pxd.chat.conversation import Constraint
from pxd.chat.grammars import write_grammar
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.executors.protocol import CacheTarget
from pxd.planning.model import Layout
from pxd.request_options import SamplingParams
from pxd.scheduler import kv_offload
from pxd.scheduler.speculation_policy import Decodes, SpeculationPolicy
from pxd.scheduler.step_filler import StepFiller
from tests.backends.llama_cpp.answers import Reference, message, offloading
from tests.backends.llama_cpp.tiny_mtp import SPLIT, WHOLE, start, with_head
from tests.backends.scheduled import ScheduledPipeline
from tests.models.gguf_files import directory_of
from tests.support.markers import extended_except

SEEDED = SamplingParams(temperature=1.5, seed=7, logprobs=0)
NUMBERS = Constraint("json_schema", '{"type":"array","items":{"type":"number"},"minItems":40}')
whole_and_split = pytest.mark.parametrize("bounds", [WHOLE, SPLIT], ids=["whole", "split"])


@whole_and_split
@pytest.mark.parametrize("has_grammar", [False, True], ids=["free", "grammar"])
@pytest.mark.parametrize(
    "family", extended_except(["qwen35", "qwen35moe", "qwen3next", "glm4moe"], "qwen35")
)
def test_staggered_drafting_requests_are_batched_and_match_solo_output(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    family: str,
    has_grammar: bool,
    bounds: Sequence[int],
) -> None:
    path = directory_of(with_head(tmp_path, family), tmp_path)
    sampling = SEEDED
    if has_grammar:
        vocabulary = ChatTokenizer.load(path).vocabulary
        grammar = write_grammar(vocabulary, NUMBERS, None, starts_in_reasoning=False)
        sampling = replace(SEEDED, grammar=grammar, presence_penalty=0.3)
    pipeline = start(path, bounds)
    prompts = [message(index, 40 + 31 * index) for index in range(5)]
    expected = [pipeline.run([prompt], 40, sampling=sampling)[0].tokens for prompt in prompts]
    passes = []
    run = LlamaContext._run
    monkeypatch.setattr(LlamaContext, "_run", lambda *given: passes.append(run(*given)))
    pipeline.start()
    outputs = pipeline.run(prompts, 40, drafts=3, sampling=sampling, arrivals=[0, 9, 2, 20, 5])
    assert [output.tokens for output in outputs] == expected
    num_passes = num_batches = 0
    for step in pipeline.steps:
        decodes = [row for row in step.rows if row.num_samples == row.num_tokens]
        num_passes += len(step.rows) - len(decodes[1:])
        if len(decodes) > 1 and decodes[0].num_tokens > 1:
            num_batches += 1
    assert num_batches > 5
    if family != "qwen3next":  # llama.cpp has no snapshots of its state, so rollbacks replay.
        assert len(passes) <= num_passes * len(pipeline.engines), "no token runs twice"


class RandomPolicy(SpeculationPolicy):
    """Also overlaps batches with drafts, which the stages must survive, however slowly."""

    def __init__(self, dice: random.Random) -> None:
        super().__init__()
        self._dice = dice

    def needs_baseline(self, num_requests: int) -> bool:
        return self._dice.random() < 0.1

    def choose_drafter_length(
        self, rates: Sequence[float], snapshots: int, plain: Decodes, options: Iterable[Decodes]
    ) -> tuple[int, Decodes]:
        steps = self._dice.randint(1, plain.requests)
        return self._dice.choice([0, 1, 2, 3, 3, 3, 3]), plain._replace(steps=steps)


@whole_and_split
@pytest.mark.parametrize("seed", extended_except([str(seed) for seed in range(12)], "0"))
def test_random_draft_schedules_match_plain_llama_cpp_logprobs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: str, bounds: Sequence[int]
) -> None:
    """All sequences are in use, while the cache spills to disk and health checks run."""
    dice = random.Random(seed)
    monkeypatch.setattr(kv_offload, "LONG_CONVERSATION_BLOCKS", 1)
    # Rows of unequal length take several calls.
    monkeypatch.setattr(StepFiller, "_limit_drafts_of_step", lambda *_: 3)
    path = directory_of(with_head(tmp_path, "qwen35"), tmp_path)
    pipeline = ScheduledPipeline.load(path, bounds, ["llama.cpp"], **offloading(tmp_path))
    layout = Layout(batch=128, requests=4, snapshots=3 - int(seed) % 3, state_copies=1)
    target = CacheTarget(1 << 28, 1024, layout=layout)
    pipeline.infos = [engine.rebuild(target) for engine in pipeline.engines]
    pipeline.start(kv_tokens=1024)
    reference = Reference(tmp_path)

    def disturb() -> None:
        if dice.random() < 0.05:
            dice.choice(pipeline.engines).probe()
        if dice.random() < 0.01 and (requests := pipeline.scheduler.request_ids):
            pipeline.head.drop(dice.choice(requests))

    prompts = [message(dice.randrange(1 << 30), dice.randint(70, 150)) for _ in range(8)]
    for turn in range(3):
        outputs = pipeline.run(
            prompts,
            30,
            drafts=3,
            sampling=SEEDED,
            policy=RandomPolicy(dice),
            stores="evicted",
            arrivals=[dice.randrange(30) for _ in prompts],
            after_step=disturb,
        )
        for prompt, output in zip(prompts, outputs, strict=True):
            if output.tokens:
                reference.check(prompt, output)
            prompt += output.tokens + message(turn, dice.randint(1, 20))
    assert any(step.load for step in pipeline.steps)
    assert pipeline.engines[-1]._mtp is not None
