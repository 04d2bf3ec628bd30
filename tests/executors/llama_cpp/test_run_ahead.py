"""Whatever comes between a pass that runs ahead and its row, a request gets its own answer."""

import random
from pathlib import Path
from typing import Any

import pytest

from tests.support.markers import extended_except

pytest.importorskip("llama_cpp")

from pxd.executors.llama_cpp.context import Batch, LlamaContext
from pxd.executors.loading.threads import ThreadCount
from pxd.executors.protocol import CacheTarget
from pxd.executors.worker import run_ahead
from pxd.executors.worker.async_decode import FORCE_ENV_VAR
from pxd.scheduler import checkpoint_manager
from pxd.scheduler.requests import EngineRequest
from pxd.wire import Embed, SamplingParams
from tests.executors.llama_cpp.answers import Reference, message, offloading
from tests.executors.llama_cpp.plain import PlainLlama
from tests.executors.llama_cpp.tiny import EXPERTS, tiny_gguf
from tests.executors.scheduled import GREEDY, Guesser, ScheduledPipeline
from tests.models.gguf_files import directory_of

pytestmark = pytest.mark.slow

FAMILIES = extended_except(["llama", "qwen35moe", "qwen3next", "gpt-oss", "deepseek4"], "qwen35moe")
LAYERS = 8
PROMPT_TOKENS = 122
OUTPUT_TOKENS = 12
"""The output passes the end of the second block, where a model with state saves a checkpoint."""


@pytest.fixture(autouse=True)
def run_ahead_on_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FORCE_ENV_VAR, "on")
    monkeypatch.setattr(checkpoint_manager, "PROGRESS_INTERVAL", 1)


def model(family: str, root: Path) -> Path:
    # With all experts in use, rounding cannot change which ones a token gets.
    settings = {} if family in ("llama", "deepseek4") else {"expert_used_count": EXPERTS}
    return directory_of(tiny_gguf(family, LAYERS, root, settings), root)


def load(path: Path, **spec: Any) -> ScheduledPipeline:
    pipeline = ScheduledPipeline.load(path, (0, LAYERS), ["llama.cpp"], context=1024, **spec)
    runner: Any = pipeline.engines[0].runner
    runner._threads = ThreadCount(1)  # Attention rounds differently with more.
    pipeline.start()
    return pipeline


def decode_alone(path: Path, prompt: list[int], count: int) -> list[int]:
    plain = PlainLlama(next(path.glob("*.gguf")))
    tokens = [int(plain.decode(prompt).argmax())]
    while len(tokens) < count:
        tokens.append(int(plain.decode(tokens[-1:]).argmax()))
    return tokens


def test_a_gpu_computes_each_token_once_and_before_its_step(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(FORCE_ENV_VAR)
    card = request.getfixturevalue("card")
    pipeline = load(model("llama", tmp_path))
    card.new_events()
    passes: list[list[int]] = []

    def note_passes() -> None:
        passes.append([event.size for event in card.new_events() if event.name == "pass"])

    pipeline.run([message(0, 60)], 8, after_step=note_passes)
    # Position 64 waits for its block. The last pass is in vain, and the last step only releases.
    assert passes == [[60], [1, 1], [1], [1], [], [1, 1], [1], [1], []]


@pytest.mark.parametrize("family", FAMILIES)
def test_a_second_request_may_arrive_at_any_token(tmp_path: Path, family: str) -> None:
    path = model(family, tmp_path)
    pipeline = load(path)
    reference = Reference(path)
    prompt = message(0, PROMPT_TOKENS)
    alone = decode_alone(path, prompt, OUTPUT_TOKENS)
    for arrival in range(1, OUTPUT_TOKENS + 2):
        pipeline.start()
        other = [*prompt, *alone[:arrival]] if arrival % 2 else message(arrival, 20)
        second, first = pipeline.run([other, prompt], OUTPUT_TOKENS, arrivals=[arrival])
        assert first.tokens == alone
        reference.check(prompt, first)
        reference.check(other, second)


@pytest.mark.parametrize("family", FAMILIES)
def test_a_request_that_is_cancelled_at_any_token_leaves_a_right_cache(
    tmp_path: Path, family: str
) -> None:
    path = model(family, tmp_path)
    pipeline = load(path, **offloading(tmp_path))
    reference = Reference(path)
    for count in range(1, OUTPUT_TOKENS):
        prompt = message(count, PROMPT_TOKENS)

        def cancel(end: int = PROMPT_TOKENS + count - 1) -> None:
            for row in pipeline.steps[-1].rows:
                if row.position + row.count >= end:
                    pipeline.scheduler.cancel(row.request)

        [output] = pipeline.run([prompt], OUTPUT_TOKENS, after_step=cancel)
        assert output.tokens == decode_alone(path, prompt, count)
        turn = [*prompt, *output.tokens, *message(0, 5)]
        if count % 2:  # The turn then resumes from disk.
            pipeline.infos = [pipeline.engines[0].rebuild(CacheTarget(1 << 26, 1024))]
            pipeline.start()
        [resumed] = pipeline.run([turn], 4)
        reference.check(turn, resumed)
        assert resumed.cached == (128 if PROMPT_TOKENS + count > 128 else 64)


@pytest.mark.parametrize("family", FAMILIES)
def test_drafts_health_checks_and_preemptions_may_follow_an_early_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str
) -> None:
    monkeypatch.setattr(run_ahead, "PAUSE_STEPS", 0)
    path = model(family, tmp_path)
    pipeline = load(path, **offloading(tmp_path))
    reference = Reference(path)
    dice = random.Random(family)
    drafts = 3 if pipeline.infos[0].capabilities.can_rollback else 0

    class SporadicGuesser(Guesser):
        def propose(self, tokens: Any, max_tokens: int) -> list[int]:
            return super().propose(tokens, min(max_tokens, dice.choice([0, 0, 1, 3])))

    def check_health() -> None:
        if dice.random() < 0.2 and pipeline.scheduler.num_running == 1 and drafts:
            pipeline.engines[0].probe()

    for seed in range(6):
        prompt = message(seed, dice.randint(100, 128))
        text = prompt + decode_alone(path, prompt, 40)
        pipeline.start(lambda text=text: SporadicGuesser(text), kv_tokens=dice.choice([256, 1024]))
        prompts = [message(seed + 10, dice.randint(1, 64)), prompt]
        outputs = pipeline.run(
            prompts, 40, drafts=drafts, after_step=check_health, arrivals=[dice.randint(5, 30)]
        )
        for tokens, output in zip(prompts, outputs, strict=True):
            reference.check(tokens, output)


@pytest.mark.parametrize(
    "sampling",
    [
        pytest.param(SamplingParams(seed=1, repetition_penalty=1.5, top_k=5), id="penalty"),
        pytest.param(SamplingParams(seed=1, grammar=b"start: /([a-f][0-9]){40}/"), id="grammar"),
    ],
)
def test_samples_that_depend_on_earlier_ones_stay_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sampling: SamplingParams
) -> None:
    path = model("qwen35moe", tmp_path)
    prompts = [message(1, 10), message(0, 50)]
    early = load(path).run(prompts, 30, sampling=sampling, arrivals=[9])
    monkeypatch.delenv(FORCE_ENV_VAR)
    assert early == load(path).run(prompts, 30, sampling=sampling, arrivals=[9])
    assert len(early[1].tokens) == 30


def test_an_embedding_may_share_the_step_of_an_early_token(tmp_path: Path) -> None:
    pipeline = load(model("llama", tmp_path))
    scheduler = pipeline.scheduler
    scheduler.add(EngineRequest(number=1, tokens=message(0, 9), max_new=9, sampling=GREEDY))
    results = []
    for index in range(5):
        if index == 3:
            scheduler.add(
                EngineRequest(
                    number=2, tokens=message(1, 9), max_new=1, sampling=GREEDY, task=Embed("mean")
                )
            )
        step = scheduler.schedule()
        results += scheduler.step_done(step.number, pipeline._execute(step))
    [vector] = (result.vector for result in results if result.request == 2)
    pipeline.start()
    assert vector == pipeline.run([message(1, 9)], 1, task=Embed("mean"))[0].vector


def test_an_early_pass_that_fails_fails_its_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipeline = load(model("llama", tmp_path))
    decode = LlamaContext.decode

    def fail_at_12(context: LlamaContext, batch: Batch, **options: Any) -> Any:
        if batch.positions[0] == 12:
            raise MemoryError("no room")
        return decode(context, batch, **options)

    monkeypatch.setattr(LlamaContext, "decode", fail_at_12)
    with pytest.raises(AssertionError, match=r"out-of-memory.*no room"):
        pipeline.run([message(0, 10)], 8)
    assert pipeline.engines[0].memory().requests == 0


def test_a_row_with_another_token_than_the_sampled_one_is_refused(tmp_path: Path) -> None:
    pipeline = load(model("llama", tmp_path))

    def replace_the_token() -> None:
        for sequence in pipeline.scheduler._running.values():
            sequence.tokens[-1] ^= 1

    with pytest.raises(AssertionError, match="does not go on with its last sample"):
        pipeline.run([message(0, 10)], 8, after_step=replace_the_token)
