"""The real scheduler on llama.cpp: whatever the cache does, a request gets its own answer."""

import random
import shutil
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.support.markers import extended_except

pytest.importorskip("llama_cpp")

from msgspec.structs import replace

from pxd.backends.llama_cpp.context import (
    LlamaContext,
)
from pxd.executors.protocol import CacheTarget
from pxd.model_options import ModelVariant
from pxd.planning.model import Layout
from pxd.scheduler import kv_offload
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.scheduler.chunk_size import PassCost
from pxd.scheduler.requests import EngineRequest
from pxd.worker.backend import Backend
from tests.backends.llama_cpp.answers import END, Reference, message, offloading
from tests.backends.llama_cpp.tiny import EXPERTS, WIDTH, tiny_gguf
from tests.backends.scheduled import GREEDY, Proposer, ScheduledPipeline
from tests.models.gguf_files import directory_of
from tests.pipeline.driven_head import Sent
from tests.simulated_card.card import SimulatedCard

pytestmark = pytest.mark.slow

LAYERS = 12
KIND = ["llama.cpp"]
FAMILIES = [
    *("llama", "qwen35moe", "gpt-oss", "gemma4", "qwen3next", "nemotron_h", "glm-5"),
    *("deepseek4", "minimax-m3", "qwen4exp"),
]
SETTINGS = {
    # Among few keys, rounding would decide which ones an indexer takes, as `Reference` has other
    # chunks. In `test_restores.py`, indexers and routers do choose.
    "glm-5": {"attention.indexer.top_k": 1024},
    "minimax-m3": {"attention.indexer.top_k": 128},
    "qwen4exp": {"attention.indexer.top_k": 1024},
}


def model(family: str, root: Path) -> Path:
    settings = SETTINGS.get(family, {})
    if family not in ("llama", "gemma4", "nemotron_h"):
        # With all experts in use, rounding cannot change which ones a token gets.
        settings = settings | {"expert_used_count": EXPERTS}
    file = tiny_gguf(family, LAYERS, root / family, settings)
    return directory_of(file, root / family)


def bounds_of(path: Path, stages: int) -> list[int]:
    splits = Backend(*KIND).describe(path).splits
    return [0, *splits[len(splits) // 4 :: max(4, len(splits) // 3)][: stages - 1], LAYERS]


def planned_bytes(path: Path, tokens: int) -> int:
    """The `kv_bytes` that a plan reserves for all layers."""
    description = Backend(*KIND).describe(path)
    sizes = CacheSizes(sum(description.kv_bytes_per_token), sum(description.state_bytes), WIDTH)
    return sizes.bytes_for(tokens)


SETUPS = {
    "one-stage": (1, False, False),
    "two-stages-offloading": (2, True, False),
    "on-card-two-stages-offloading": (2, True, True),
    "three-stages": (3, False, False),
}
USUAL_SETUP = {
    "llama": "one-stage",
    "qwen35moe": "two-stages-offloading",
    "gpt-oss": "three-stages",
    "minimax-m3": "one-stage",
    "qwen4exp": "two-stages-offloading",
}


@pytest.mark.parametrize(
    ("family", "num_stages", "offloads", "on_card"),
    [
        pytest.param(
            family,
            *setup,
            id=f"{family}-{name}",
            marks=() if USUAL_SETUP.get(family) == name else pytest.mark.extended,
        )
        for family in FAMILIES
        for name, setup in SETUPS.items()
    ],
)
def test_answers_are_right_with_prefix_hits_drafts_offloading_and_rebuilds(
    request: pytest.FixtureRequest,
    tmp_path: Path,
    family: str,
    num_stages: int,
    offloads: bool,
    on_card: bool,
) -> None:
    if on_card:
        request.getfixturevalue("card")
    length = 1560 if family == "gemma4" else 600  # Texts must exceed the window.
    dice = random.Random(f"{family} {num_stages}")
    path = model(family, tmp_path)
    options = offloading(tmp_path) if offloads else {}
    pipeline = ScheduledPipeline.load(path, bounds_of(path, num_stages), KIND, **options)
    texts = [message(0, length - 300) + message(number, 300) for number in range(1, 6)]
    reference = Reference(path, tokens=length + 168)
    drafts = 3 if pipeline.infos[0].capabilities.can_rollback else 0
    cached = 0
    for context, checkpoints in ((length + 40, 2), (4096, 8)):
        target = CacheTarget(1 << 26, context)
        pipeline.infos = [engine.rebuild(target) for engine in pipeline.engines]
        pipeline.start(
            lambda: Proposer(texts[0] * 2),
            prefill_chunk=dice.choice([100, 2048]),
            host_checkpoints=checkpoints if pipeline.state_blocks else 0,
        )
        for _ in range(5):
            count = dice.randint(1, 4)
            prompts = [dice.choice(texts)[: dice.randint(1, length)] for _ in range(count)]
            stores = dice.choice(["all-now", "evicted"])
            outputs = pipeline.run(
                prompts,
                12,
                drafts=drafts,
                stores=stores,
                tenants=("owner", "guest"),
                message_ends=frozenset([END]),
            )
            for prompt, output in zip(prompts, outputs, strict=True):
                reference.check(prompt, output)
                cached += output.cached
    assert cached > 1000


@pytest.mark.parametrize("family", extended_except(["gemma4", "qwen35moe", "deepseek4"], "gemma4"))
def test_turns_hit_the_cache_up_to_full_context_with_minimal_kv_memory(
    tmp_path: Path, family: str
) -> None:
    path = model(family, tmp_path)
    context = 1536
    pipeline = ScheduledPipeline.load(
        path,
        (0, LAYERS),
        KIND,
        context=context,
        kv_bytes=planned_bytes(path, context),
        working_bytes=1,
    )
    pipeline.start(kv_tokens=context, host_checkpoints=1)
    prompt = message(0, context - 7 * 100 - 8)
    [output] = pipeline.run([prompt], 8)
    for turn in range(1, 8):
        known = len(prompt)
        prompt = [*prompt, *output.tokens, *message(turn, 92)]
        [output] = pipeline.run([prompt], 8, message_ends=frozenset([END]))
        assert output.cached > known - 128
    assert len(prompt) + len(output.tokens) == context
    Reference(path, tokens=context).check(prompt, output)


@pytest.mark.parametrize("num_stages", [1, 2])
@pytest.mark.parametrize("family", extended_except(FAMILIES, "qwen35moe", "deepseek4"))
def test_next_turn_hits_cached_output_of_a_finished_or_cancelled_request(
    tmp_path: Path, family: str, num_stages: int
) -> None:
    path = model(family, tmp_path)
    reference = Reference(path)
    pipeline = ScheduledPipeline.load(path, bounds_of(path, num_stages), KIND, context=1024)
    drafts = 3 if pipeline.infos[0].capabilities.can_rollback else 0
    pipeline.start(lambda: Proposer(message(9, 300)))

    def cancel_the_longest() -> None:
        for row in pipeline.steps[-1].rows:
            if row.position >= 260:
                pipeline.head.drop(row.request_id)

    prompts = [message(1, 120), message(2, 190)]
    outputs = pipeline.run(prompts, 80, drafts=drafts, after_step=cancel_the_longest)
    turns = [prompt + output.tokens for prompt, output in zip(prompts, outputs, strict=True)]
    outputs += pipeline.run(turns, 5)
    after_cancel = 256 if pipeline.state_blocks else len(turns[1]) - 1
    assert [output.cached for output in outputs] == [0, 0, 199, after_cancel]
    served = [row.request_id for step in pipeline.steps for row in step.rows]
    assert len(set(served[:10])) == 2, "the requests did not run at the same time"
    for prompt, output in zip(prompts + turns, outputs, strict=True):
        reference.check(prompt, output)


def test_sliding_window_requests_share_a_prefix_and_run_in_one_batch(tmp_path: Path) -> None:
    path = directory_of(tiny_gguf("gemma4", 6, tmp_path), tmp_path)
    pipeline = ScheduledPipeline.load(path, (0, 6), KIND, context=1536)
    pipeline.start()
    system = message(0, 1080)
    pipeline.run([system], 1)
    outputs = pipeline.run([system + message(seed, 10) for seed in range(1, 5)], 4)
    assert [output.cached for output in outputs] == [1076] * 4
    assert max(len(step.rows) for step in pipeline.steps) == 4


@pytest.mark.parametrize(
    "family", extended_except(["llama", "qwen35moe", "gemma4", "deepseek4"], "qwen35moe")
)
def test_prefixes_stay_cached_beyond_max_requests_and_across_a_rebuild(
    tmp_path: Path, family: str
) -> None:
    path = model(family, tmp_path)
    prompts = [message(seed, 300) for seed in range(4)]
    reference = Reference(path)
    pipeline = ScheduledPipeline.load(path, (0, LAYERS), KIND, context=2048, **offloading(tmp_path))
    pipeline.start(max_requests=1)
    pipeline.run(prompts, 1)
    for is_rebuilt in (False, True):
        if is_rebuilt:
            pipeline.infos = [pipeline.engines[0].rebuild(CacheTarget(1 << 26, 512))]
            with pytest.raises(AssertionError, match=r"session-closed.*emptied"):
                pipeline.run(prompts[:1], 1)
            pipeline.start()
        for prompt, output in zip(prompts, pipeline.run(prompts, 5), strict=True):
            without_state = 256 if is_rebuilt else 299
            assert output.cached == (296 if pipeline.state_blocks else without_state)
            reference.check(prompt, output)
        assert any(step.load for step in pipeline.steps) == is_rebuilt


@pytest.mark.parametrize("family", ["deepseek4", "minimax-m3"])
def test_offloaded_state_is_restored_only_with_the_same_stream_count(
    tmp_path: Path, family: str
) -> None:
    path = model(family, tmp_path)
    prompt = message(0, 100)
    pipeline = ScheduledPipeline.load(path, (0, LAYERS), KIND, context=512, **offloading(tmp_path))
    for requests, is_restored in ((2, False), (1, False), (1, True)):
        target = CacheTarget(1 << 26, 512, layout=Layout(batch=512, requests=requests))
        pipeline.infos = [pipeline.engines[0].rebuild(target)]
        pipeline.start()
        [output] = pipeline.run([prompt], 3)
        assert any(step.restores for step in pipeline.steps) == is_restored
        Reference(path).check(prompt, output)


@pytest.mark.parametrize("family", ["qwen35moe", "deepseek4"])
def test_evicted_long_conversation_is_restored_from_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str
) -> None:
    monkeypatch.setattr(kv_offload, "LONG_CONVERSATION_BLOCKS", 8)
    path = model(family, tmp_path)
    pipeline = ScheduledPipeline.load(path, (0, LAYERS), KIND, context=768, **offloading(tmp_path))
    pipeline.start(kv_tokens=768, host_checkpoints=1, step_tokens=BLOCK_TOKENS)
    prompt = message(0, 700)
    pipeline.run([prompt, *(message(seed, 450) for seed in range(1, 4))], 2, stores="evicted")
    [output] = pipeline.run([prompt], 5, stores="evicted")
    assert output.cached == 696
    Reference(path).check(prompt, output)


@pytest.mark.parametrize(
    "family", extended_except(["llama", "qwen35moe", "gpt-oss", "gemma4"], "qwen35moe")
)
def test_two_alternating_chats_stay_on_the_card_without_new_allocations(
    tmp_path: Path, card: SimulatedCard, family: str
) -> None:
    context = 1536 if family == "gemma4" else 640
    path = model(family, tmp_path)
    reference = Reference(path, tokens=context)
    pipeline = ScheduledPipeline.load(
        path, (0, LAYERS), KIND, context=context, **offloading(tmp_path)
    )
    pipeline.start()
    prompts = [message(seed, context - 310) for seed in range(2)]
    pipeline.run(prompts, 1)
    card.new_events()
    for turn in range(3):
        for prompt in prompts:
            known = len(prompt)
            prompt.extend(message(turn, 100))
            [output] = pipeline.run([prompt], 8, message_ends=frozenset([END]))
            assert output.cached > known - 128
    assert not any(step.load for step in pipeline.steps)
    events = {event.name for event in card.new_events()}
    assert "graph" in events
    assert "alloc" not in events
    reference.check(prompts[-1], output)


def test_blocks_of_two_saves_are_never_restored_as_one_checkpoint(tmp_path: Path) -> None:
    path = model("qwen35moe", tmp_path)
    prompt = message(0, 200)
    for name in ("first", "second"):
        pipeline = ScheduledPipeline.load(path, (0, LAYERS), KIND, **offloading(tmp_path / name))
        pipeline.start()
        pipeline.run([prompt], 1)
    # With one checkpoint alone, the last slot belongs to the one that the prompt resumes from.
    assert [save.position for step in pipeline.steps for save in step.saves] == [196]
    last_block = max((tmp_path / "first").glob("kv/*/*"))
    shutil.copy(last_block, tmp_path / "second" / last_block.relative_to(tmp_path / "first"))
    for cached in (0, 196):
        pipeline.start()
        pipeline.run([prompt], 1)
        computed = sum(row.num_tokens for step in pipeline.steps for row in step.rows)
        assert computed == len(prompt) - cached


def test_late_release_does_not_cache_its_kv_in_another_requests_block(tmp_path: Path) -> None:
    path = directory_of(tiny_gguf("llama", 2, tmp_path), tmp_path)
    pipeline = ScheduledPipeline.load(path, (0, 2), KIND)
    pipeline.start()
    head = pipeline.head

    def plan(number: int, tokens: list[int], max_new: int) -> Sent:
        head.add(EngineRequest(request_id=number, tokens=tokens, max_new=max_new, sampling=GREEDY))
        head.max_in_flight = 1
        head.advance()
        head.max_in_flight = 0
        return head.sent.popleft()

    failed = plan(1000, message(0, 30), 5)
    pipeline._run_step(*failed)
    head.fail(failed.frame)
    prompt = message(1, 30)
    step, frame, body = plan(1001, prompt, 1)
    assert (frame.releases, frame.new_blocks[0].blocks) == (
        (1000,),
        failed.frame.new_blocks[0].blocks,
    )
    head.advance(pipeline._run_step(step, replace(frame, releases=()), body))
    pipeline.engines[0].release([1000])
    [output] = pipeline.run([prompt], 5)
    assert output.cached == len(prompt) - 1
    Reference(path).check(prompt, output)


def test_prefix_cache_works_with_more_chats_than_sequence_ids(tmp_path: Path) -> None:
    path = directory_of(tiny_gguf("llama", 1, tmp_path), tmp_path)
    pipeline = ScheduledPipeline.load(path, (0, 1), KIND, context=32_768)
    pipeline.start()
    prompts = [message(seed, BLOCK_TOKENS + 1) for seed in range(300)]
    pipeline.run(prompts, 2)
    [output] = pipeline.run([prompts[-100]], 5)
    assert output.cached == BLOCK_TOKENS
    Reference(path).check(prompts[-100], output)


@pytest.mark.parametrize(
    ("family", "replays"), [("qwen35moe", False), ("gpt-oss", False), ("qwen3next", True)]
)
def test_rejected_drafts_are_replayed_only_without_native_rollback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str, replays: bool
) -> None:
    pipeline = ScheduledPipeline.load(model(family, tmp_path), (0, LAYERS), KIND)
    pipeline.start()
    prompt, calls, decode = message(0, 40), [], LlamaContext.decode
    [plain] = pipeline.run([prompt], 30)
    monkeypatch.setattr(LlamaContext, "decode", lambda *a, **k: calls.append(1) or decode(*a, **k))
    pipeline.start(lambda: Proposer(prompt + plain.tokens))
    [drafted] = pipeline.run([prompt], 30, drafts=3)
    assert drafted.tokens == plain.tokens
    steps = sum(bool(step.rows) for step in pipeline.steps)
    assert steps < 20
    assert (len(calls) > steps) == replays


class MixedProposer(Proposer):
    """Makes drafts within the snapshots, and beyond them."""

    def propose(self, tokens: Sequence[int], max_tokens: int) -> list[int]:
        return super().propose(tokens, min(max_tokens, 3 if len(tokens) % 2 else 9))


@pytest.mark.parametrize("bounds", [(0, LAYERS), (0, 4, LAYERS)], ids=["whole", "split"])
@pytest.mark.parametrize(
    "layout",
    [Layout(128, 2, snapshots=3, state_copies=1), Layout(128, 1, snapshots=1), Layout(128, 1)],
    ids=["copy-on-device", "one-snapshot", "no-snapshot"],
)
def test_long_drafts_change_no_token_and_allocate_no_gpu_memory(
    tmp_path: Path, bounds: tuple[int, ...], layout: Layout
) -> None:
    card = SimulatedCard(tmp_path / "card")
    prompt = message(0, 40)
    with card.plugged_in():
        pipeline = ScheduledPipeline.load(model("qwen35moe", tmp_path), bounds, KIND)
        target = CacheTarget(1 << 28, 512, layout=layout)
        pipeline.infos = [engine.rebuild(target) for engine in pipeline.engines]
        assert {info.built.layout for info in pipeline.infos} == {layout}
        pipeline.start()
        [plain] = pipeline.run([prompt], 50)
        held_bytes = card.held_bytes(0)
        card.new_events()
        pipeline.start(lambda: MixedProposer(prompt + plain.tokens), prefix_cache=False)
        [drafted] = pipeline.run([prompt], 50, drafts=9)
        assert card.held_bytes(0) == held_bytes
    assert {4, 10} <= {row.num_tokens for step in pipeline.steps for row in step.rows}
    assert drafted.tokens == plain.tokens
    has_read_state = any(event.name.startswith("kv_get") for event in card.new_events())
    assert has_read_state == (not layout.state_copies)


def test_kv_in_8_bits_takes_about_half_and_has_prefix_hits(tmp_path: Path) -> None:
    path, variant, prompt = model("llama", tmp_path), ModelVariant(kv_bits=8), message(0, 200)
    plain, small = (Backend(*KIND).describe(path, each) for each in (ModelVariant(), variant))
    assert 32 * sum(small.kv_bytes_per_token) == 17 * sum(plain.kv_bytes_per_token)
    pipeline = ScheduledPipeline.load(path, (0, 5, LAYERS), KIND, variant=variant)
    pipeline.start()
    [first], [again] = (pipeline.run([prompt], 5) for _ in range(2))
    assert (again.cached, again.tokens) == (199, first.tokens)
    Reference(path, 8).check(prompt, again)


def test_rope_factors_do_not_depend_on_the_size_of_the_context(tmp_path: Path) -> None:
    file = tiny_gguf("phi3", LAYERS, tmp_path, {"rope.scaling.original_context_length": 300})
    path, prompt = directory_of(file, tmp_path), message(0, 100)
    pipeline = ScheduledPipeline.load(path, (0, LAYERS), KIND, context=128)
    pipeline.start()
    Reference(path).check(prompt, *pipeline.run([prompt], 20))


def test_a_chunk_runs_apart_from_a_decode_with_a_long_context(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = model("llama", tmp_path)
    pipeline = ScheduledPipeline.load(path, [0, LAYERS], KIND)
    reference = Reference(path)
    sequences_by_call = []
    decode = LlamaContext.decode

    def record(context, batch, **options):
        sequences_by_call.append(Counter(batch.sequences.tolist()))
        return decode(context, batch, **options)

    monkeypatch.setattr(LlamaContext, "decode", record)
    pipeline.start(prefill_chunk=BLOCK_TOKENS, pass_cost=PassCost(doubling_context=100))
    prompts = [message(1, 130), message(2, 600)]
    outputs = pipeline.run(prompts, 20)
    assert all(len(set(lengths.values())) == 1 for lengths in sequences_by_call)
    assert any(len(lengths) == 2 for lengths in sequences_by_call), "decodes still share a call"
    for prompt, output in zip(prompts, outputs, strict=True):
        reference.check(prompt, output)
