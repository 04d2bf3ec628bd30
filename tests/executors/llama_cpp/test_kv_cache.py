"""The real scheduler on llama.cpp: whatever the cache does, a request gets its own answer."""

import random
import shutil
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

pytest.importorskip("llama_cpp")

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.backends import Backend
from pxd.executors.llama_cpp import loader
from pxd.executors.llama_cpp.context import (
    Batch,
    ContextOptions,
    ContextSize,
    LlamaContext,
    NoContext,
)
from pxd.executors.llama_cpp.model import LlamaModel
from pxd.executors.protocol import StepRejected
from pxd.wire import ModelVariant
from tests.executors.llama_cpp import tiny
from tests.executors.llama_cpp.tiny import VOCAB_SIZE, WIDTH, tiny_gguf
from tests.executors.pipeline import Pipeline
from tests.executors.scheduled import Guesser, Output, ScheduledPipeline
from tests.models.gguf_files import directory_of

pytestmark = pytest.mark.slow

LAYERS, KIND = 12, ["llama.cpp"]
FAMILIES = ["llama", "qwen35moe", "gpt-oss", "gemma4", "qwen3next", "nemotron", "glm-5"]
END = 1


def model(family: str, root: Path) -> Path:
    # Among few keys, rounding would decide which ones an indexer takes.
    settings = {"attention.indexer.top_k": 1024} if family == "glm-5" else {}
    return directory_of(tiny_gguf(family, LAYERS, root / family, settings), root / family)


def message(seed: int, length: int) -> list[int]:
    return [*random.Random(seed).choices(range(2, VOCAB_SIZE), k=length - 1), END]


class Reference:
    """Scores each answer in an empty context of the whole file, in one call."""

    def __init__(self, path: Path, kv_bits: int = 16) -> None:
        model, size = LlamaModel([*path.glob("*.gguf")]), ContextSize(768, 1, 0, 768, 768)
        self._context = LlamaContext(model, size, ContextOptions(kv_bits))
        self._context.set_threads(1)

    def check(self, prompt: Sequence[int], output: Output) -> None:
        text = np.array([*prompt, *output.tokens[:-1]], np.int32)
        positions = np.arange(len(text), dtype=np.int32)
        self._context.remove(0)
        logits = self._context.decode(
            Batch(text, positions, 0 * positions, positions >= len(prompt) - 1)
        )
        logprobs = logits - np.log(np.exp(logits).sum(axis=1, keepdims=True))
        wanted = logprobs[range(len(logits)), output.tokens]
        # Rounding may change the choice of an expert for single tokens. Wrong KV changes all.
        assert np.median(np.abs(np.subtract(output.logprobs, wanted))) < 0.01


def caches(pipeline: ScheduledPipeline) -> list:
    return [engine.runner.kv_cache for engine in pipeline.engines]


def bounds_of(path: Path, stages: int) -> list[int]:
    splits = Backend(*KIND).describe(path).splits
    return [0, *splits[len(splits) // 2 :][: stages - 1], LAYERS]


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.extended("llama-0", "qwen35moe-1", "gpt-oss-2")
def test_answers_are_right_with_prefix_hits_drafts_offloading_and_resizing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str, seed: int
) -> None:
    dice, path = random.Random(seed), model(family, tmp_path)
    monkeypatch.setattr(loader, "SEQUENCES", 2)
    if seed == 5:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    offloading = {"offload_bytes": seed % 2 << 24, "offload_directory": str(tmp_path / "kv")}
    pipeline = ScheduledPipeline.load(path, bounds_of(path, 1 + seed % 3), KIND, **offloading)
    texts = [message(0, 300) + message(number, 300) for number in range(1, 6)]
    pipeline.start(lambda: Guesser(texts[0] * 2), prefill_chunk=dice.choice([100, 2048]))
    reference, cached = Reference(path), 0
    for _ in range(10):
        tokens = dice.choice([1500, 3000, 20_000])
        pipeline.resize(tokens)
        prompts = [dice.choice(texts)[: dice.randint(1, 600)] for _ in range(dice.randint(1, 4))]
        outputs = pipeline.run(prompts, 12, drafts=3, message_ends=frozenset([END]))
        for prompt, output in zip(prompts, outputs, strict=True):
            reference.check(prompt, output)
            cached += output.cached
        assert pipeline.resize(tokens)
        for cache in caches(pipeline):
            assert cache.context.size.cells <= cache.num_blocks * BLOCK_TOKENS + 256
    assert cached > 1000


@pytest.mark.parametrize("family", ["llama", "qwen35moe", "gemma4"])
def test_conversations_outlast_their_sequences_and_a_restart(tmp_path: Path, family: str) -> None:
    path, prompts = model(family, tmp_path), [message(seed, 300) for seed in range(12)]
    offloading = {"offload_bytes": 1 << 26, "offload_directory": str(tmp_path / "kv")}
    reference = Reference(path)
    for is_restart in (False, True):
        pipeline = ScheduledPipeline.load(path, (0, LAYERS), KIND, **offloading)
        pipeline.start()
        for prompt in () if is_restart else prompts:
            pipeline.run([prompt], 1)
        for prompt in prompts[:3]:
            [output] = pipeline.run([prompt], 5)
            assert output.cached == 256
            reference.check(prompt, output)
        # Only running requests make it grow.
        assert caches(pipeline)[0].context.size.cells < 1000
        shutil.copytree(tmp_path / "kv", tmp_path / "copy", dirs_exist_ok=True)  # unlocked
        offloading["offload_directory"] = str(tmp_path / "copy")


@pytest.mark.parametrize(
    ("family", "replays"), [("qwen35moe", False), ("gpt-oss", False), ("qwen3next", True)]
)
def test_rejected_draft_tokens_cost_no_second_pass_where_llama_cpp_keeps_their_states(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str, replays: bool
) -> None:
    pipeline = ScheduledPipeline.load(model(family, tmp_path), (0, LAYERS), KIND)
    pipeline.start()
    prompt, calls, decode = message(0, 40), [], LlamaContext.decode
    [plain] = pipeline.run([prompt], 30)
    monkeypatch.setattr(LlamaContext, "decode", lambda *a: calls.append(1) or decode(*a))
    pipeline.start(lambda: Guesser(prompt + plain.tokens))
    [drafted] = pipeline.run([prompt], 30, drafts=4)
    assert drafted.tokens == plain.tokens
    steps = sum(bool(step.rows) for step in pipeline.steps)
    assert steps < 20
    assert (len(calls) > steps) == replays


def test_snapshots_of_large_states_leave_prompts_their_batch_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With Qwen3.5's real states, 31 snapshots fit the KV budget, but their buffers do not."""
    family, heads, inner = tiny.FAMILIES["qwen35"], 32, 4096
    linear = family.layer(0) | {
        "attn_qkv": (WIDTH, 2 * inner), "attn_gate": (WIDTH, inner), "ssm_conv1d": (4, 2 * inner),
        "ssm_dt.bias": (heads,), "ssm_a": (heads,), "ssm_norm": (128,), "ssm_out": (inner, WIDTH),
        "ssm_alpha": (WIDTH, heads), "ssm_beta": (WIDTH, heads),
    }  # fmt: skip
    settings = {"inner_size": inner, "state_size": 128, "time_step_rank": heads, "group_count": 16}
    wide = family._replace(layer=lambda i: linear if i < 3 else family.layer(i), mtp=None)
    monkeypatch.setitem(tiny.FAMILIES, "wide", wide)
    file = tiny_gguf("wide", 4, tmp_path, {f"ssm.{key}": size for key, size in settings.items()})
    pipeline = ScheduledPipeline.load(
        directory_of(file, tmp_path), (0, 4), KIND, kv_bytes=700 << 20, working_bytes=108 << 20
    )
    context = caches(pipeline)[0].context
    batch = context.size.batch
    pipeline.start(lambda: SimpleNamespace(propose=lambda _, count: [5] * count))
    pipeline.run([message(0, 20)], 36, drafts=31)
    assert context.size.snapshots > 0
    assert context.size.batch >= batch


def test_a_context_that_cannot_grow_fails_only_the_request_that_needs_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipeline = Pipeline.load(model("qwen35moe", tmp_path), LAYERS, kinds=KIND)
    prompt = message(0, 50)
    wanted = pipeline.generate(prompt, 1)
    pipeline.prefill(1, prompt)
    context, create = pipeline.engines[0].runner.kv_cache.context, LlamaContext.__init__

    def refuse_large(self, model, size, options) -> None:
        if self is context and size.cells > 256:
            raise NoContext("failed to allocate")
        create(self, model, size, options)

    monkeypatch.setattr(LlamaContext, "__init__", refuse_large)
    with pytest.raises(StepRejected) as caught:
        pipeline.prefill(2, message(1, 900))
    assert (caught.value.code, caught.value.requests) == ("out-of-memory", (2,))
    assert list(pipeline.step([(1, 49, prompt[-1:], 1)])) == wanted


def test_kv_in_8_bits_takes_about_half_and_has_prefix_hits(tmp_path: Path) -> None:
    path, variant, prompt = model("llama", tmp_path), ModelVariant(kv_bits=8), message(0, 200)
    plain, small = (Backend(*KIND).describe(path, each) for each in (ModelVariant(), variant))
    assert 32 * sum(small.kv_bytes_per_token) == 17 * sum(plain.kv_bytes_per_token)
    pipeline = ScheduledPipeline.load(path, (0, 5, LAYERS), KIND, variant=variant)
    pipeline.start()
    [first], [again] = (pipeline.run([prompt], 5) for _ in range(2))
    assert (again.cached, again.tokens) == (192, first.tokens)
    Reference(path, 8).check(prompt, again)


def test_sequences_that_cannot_be_cut_run_one_at_a_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, prompts = model("qwen35moe", tmp_path), [message(0, 400), message(0, 400)]
    reference = Reference(path)
    monkeypatch.setattr(loader, "UNDIVIDED", ["qwen35moe"])
    pipeline = ScheduledPipeline.load(path, (0, LAYERS), KIND)
    pipeline.start()
    for prompt, output in zip(prompts, pipeline.run(prompts, 5, drafts=3), strict=True):
        assert not output.cached
        reference.check(prompt, output)
    assert max(len(step.rows) for step in pipeline.steps) == 1


def test_rope_factors_do_not_change_when_the_context_grows(tmp_path: Path) -> None:
    file = tiny_gguf("phi3", LAYERS, tmp_path, {"rope.scaling.original_context_length": 300})
    path, prompt = directory_of(file, tmp_path), message(0, 100)
    pipeline = ScheduledPipeline.load(path, (0, LAYERS), KIND)
    pipeline.start()
    Reference(path).check(prompt, *pipeline.run([prompt], 20))
