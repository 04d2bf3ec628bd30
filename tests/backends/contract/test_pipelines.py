"""Stages of a pipeline together compute what one stage does, however positions are cut up."""

import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import mlx.core as mx
import msgspec
import numpy as np
import pytest

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.executors.protocol import ExecutorError, LoadSpec, StageInfo, StepRejected
from pxd.models.describe import describe_files
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import NewBlocks, NewRequest, Row, Step, Tensor
from pxd.worker.backend import Backend
from pxd.worker.engine import Engine
from tests.backends.contract.loading import in_format_of
from tests.backends.pipeline import GREEDY, Pipeline, new_engine
from tests.support.tiny_models import make_tiny_model

LAYERS = 6
PROMPT = list(range(30, 60))
KV_BYTES = 1 << 24
"""With many more tokens, Vulkan's attention mask would exceed the working memory."""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_tiny_model("llama", tmp_path_factory.mktemp("models") / "llama")


@pytest.fixture(scope="module")
def model(kind: str, original: Path) -> Path:
    return in_format_of(kind, original)


def load(kind: str, path: Path, start: int, end: int) -> tuple[Engine, StageInfo]:
    engine = new_engine(kind)
    spec = LoadSpec(path=str(path), start=start, end=end, kv_bytes=KV_BYTES)
    return engine, engine.load(spec, lambda _: None)


def step(number: int, rows: Sequence[Row], tensor: Tensor, **more: Any) -> Step:
    return Step(pipeline="p", session=1, step=number, rows=tuple(rows), tensor=tensor, **more)


def opened(request: int, blocks: Sequence[int], **more: Any) -> dict[str, Any]:
    new_request = NewRequest(request, SamplingParams(temperature=0, logprobs=5), **more)
    return {"new_requests": (new_request,), "new_blocks": (NewBlocks(request, tuple(blocks)),)}


def test_output_is_identical_for_any_split_and_prefill_chunk_size(kind: str, model: Path) -> None:
    whole = Pipeline.load(model, LAYERS, kinds=[kind])
    wanted = whole.generate(PROMPT, 10)
    assert len(set(wanted)) > 5
    for cuts in ([3], [1, 2, 5]):
        pipeline = Pipeline.load(model, LAYERS, cuts, kinds=[kind])
        for chunk in (2048, 1, 7):
            assert pipeline.generate(PROMPT, 10, chunk=chunk) == wanted


def test_overlapping_stages_skip_layers_and_give_the_same_tokens(kind: str, model: Path) -> None:
    if not EXECUTOR_KINDS[kind].can_skip_layers:
        pytest.skip(f"{kind} skips no layers")
    wanted = Pipeline.load(model, LAYERS, kinds=[kind]).generate(PROMPT, 10)
    short, long, middle, tail = (
        load(kind, model, *span)[0] for span in ((0, 1), (0, 3), (1, 5), (3, LAYERS))
    )
    # The last chain runs layers again that were skipped before.
    for engines, starts in (
        ([long, middle, tail], [3, 5]),
        ([long, tail], [3]),
        ([short, middle, tail], [1, 5]),
    ):
        for engine, start in zip(engines[1:], starts, strict=True):
            engine.skip_to(start)
        assert Pipeline(engines).generate(PROMPT, 10, chunk=7) == wanted
    for engine, layer in ((long, 1), (middle, 0), (middle, 5)):
        with pytest.raises(ExecutorError, match=f"cannot begin at layer {layer + 1}"):
            engine.skip_to(layer)


def test_requests_of_different_lengths_decode_together(kind: str, model: Path) -> None:
    pipeline = Pipeline.load(model, LAYERS, [2], kinds=[kind])
    prompts = {
        n: [(n * 37 + i) % 200 for i in range(length)] for n, length in enumerate((1, 70, 9))
    }
    wanted = {n: pipeline.generate(prompt, 6, request=10 + n) for n, prompt in prompts.items()}
    for n, prompt in prompts.items():
        pipeline.prefill(n, prompt)
    texts = {n: list(prompt) for n, prompt in prompts.items()}
    for order in ((0, 1, 2), (2, 0, 1), (1, 2, 0), (1,), (0, 2), (1, 0, 2), (2, 1), (0, 1), (0, 2)):
        sampled = pipeline.step([(n, len(texts[n]) - 1, texts[n][-1:], True) for n in order])
        for n, token in zip(order, sampled, strict=True):
            texts[n].append(token)
    for n, prompt in prompts.items():
        made = texts[n][len(prompt) :]
        assert made[:6] == wanted[n][: len(made)]


def test_one_percent_hidden_state_error_changes_the_logprobs(kind: str, model: Path) -> None:
    """Or equal tokens would say nothing of the numbers."""
    first, _ = load(kind, model, 0, 3)
    last, _ = load(kind, model, 3, LAYERS)
    tokens = np.array(PROMPT, "<i4")
    rows = [Row(1, 0, len(PROMPT), 1)]
    tensor, body = first.step(
        step(0, rows, Tensor("i32", (len(PROMPT),)), **opened(1, [0])), tokens.tobytes()
    )
    hidden = np.frombuffer(bytes(body), "<f4")

    def scores(number: int, factor: float) -> list[tuple[int, float]]:
        given = (hidden * np.float32(factor)).astype("<f4").tobytes()
        request = msgspec.structs.replace(rows[0], request_id=number)
        more = opened(number, [number])
        # A new session empties the cache. Vulkan rounds by where in it the KV lies.
        alone = msgspec.structs.replace(step(number, [request], tensor, **more), session=number)
        [sampled] = last.step(alone, given)
        return list(sampled.logprobs.top)

    right = scores(1, 1.0)
    assert scores(2, 1.0) == right
    off = max(abs(a - b) for (_, a), (_, b) in zip(scores(3, 1.01), right, strict=True))
    assert off > 1e-5


def test_hidden_states_that_are_not_finite_are_reported_by_request(kind: str, model: Path) -> None:
    if kind == "llama.cpp":
        pytest.skip("its hidden states have a layout of their own")
    last, _ = load(kind, model, 3, LAYERS)
    hidden = np.ones((5, 64), "<f4")
    hidden[4, 7] = np.nan
    both = step(
        0,
        [Row(1, 0, 3, 1), Row(2, 0, 2, 1)],
        Tensor("f32", hidden.shape),
        new_requests=(NewRequest(1, GREEDY), NewRequest(2, GREEDY)),
        new_blocks=(NewBlocks(1, (0,)), NewBlocks(2, (1,))),
    )
    with pytest.raises(StepRejected, match=r"\(2,\) are not finite") as caught:
        last.step(both, hidden.tobytes())
    assert (caught.value.code, caught.value.request_ids) == ("not-finite", (2,))
    alone = step(0, [Row(3, 0, 3, 1)], Tensor("f32", (3, 64)), **opened(3, [2]))
    assert len(last.step(msgspec.structs.replace(alone, session=2), hidden[:3].tobytes())) == 1


def test_describe_and_load_report_layer_bytes_and_kv_capacity(kind: str, model: Path) -> None:
    described = Backend(kind).describe(model)
    checkpoint = describe_files(model)
    assert (described.layers, described.splits) == (LAYERS, (1, 2, 3, 4, 5))
    # Two heads of 16 numbers, keys and values, in float32.
    token_bytes, padding = 2 * 2 * 16 * 4, 0
    if kind == "llama.cpp":
        token_bytes, padding = token_bytes // 2, 256
    assert described.kv_bytes_per_token == (token_bytes,) * LAYERS
    assert described.layer_bytes == tuple(n + padding * token_bytes for n in checkpoint.layer_bytes)
    engine, info = load(kind, model, 1, 3)
    assert info.capabilities.kv_tokens == KV_BYTES // (2 * token_bytes)
    assert engine.memory().requests == 0


def test_backend_measure_reports_device_kind_speed_and_memory(kind: str) -> None:
    device = Backend(kind).measure()
    assert device.executors == (kind,)
    assert device.kind in ("cpu", "metal", "cuda", "rocm", "vulkan")
    assert device.name
    assert device.tflops > 0
    assert device.bandwidth > 0
    assert device.memory > 1 << 28


def test_step_of_a_new_session_drops_all_open_requests(kind: str, model: Path) -> None:
    engine, _ = load(kind, model, 0, LAYERS)
    body = np.array(PROMPT, "<i4").tobytes()
    begun = step(0, [Row(1, 0, len(PROMPT), 0)], Tensor("i32", (len(PROMPT),)), **opened(1, [0]))
    engine.step(begun, body)
    later = step(1, [Row(1, len(PROMPT), 1, 1)], Tensor("i32", (1,)))
    with pytest.raises(StepRejected) as caught:
        engine.step(msgspec.structs.replace(later, session=2), body[:4])
    assert (caught.value.code, caught.value.request_ids) == ("unknown-request", (1,))
    assert engine.memory().requests == 0
    # Nor does the old session come back.
    with pytest.raises(StepRejected, match="not open"):
        engine.step(later, body[:4])


@pytest.mark.parametrize("cuts", [(), (2,)])
def test_prefix_hits_use_live_or_released_blocks_but_not_reassigned_ones(
    kind: str, model: Path, cuts: Sequence[int]
) -> None:
    bounds = [0, *cuts, LAYERS]
    loaded = [load(kind, model, a, b) for a, b in itertools.pairwise(bounds)]
    if not all(info.capabilities.prefix_cache for _, info in loaded):
        pytest.skip(f"{kind} shares no prefixes")
    text = [(7 * i) % 250 for i in range(2 * BLOCK_TOKENS + 5)]
    numbers = iter(range(100))

    def run(rows: Sequence[Row], **more: Any) -> Any:
        fed = np.array(
            [t for r in rows for t in text[r.position : r.position + r.num_tokens]], "<i4"
        )
        given, body = step(next(numbers), rows, Tensor("i32", fed.shape), **more), fed.tobytes()
        output: Any = ()
        for engine, _ in loaded:
            output = engine.step(given, body)
            if engine is not loaded[-1][0]:
                given, body = msgspec.structs.replace(given, tensor=output[0]), bytes(output[1])
        return output

    whole, rest = len(text), len(text) - 2 * BLOCK_TOKENS
    [wanted] = run([Row(1, 0, whole, 1)], **opened(1, [4, 2, 9]))
    behind = [Row(2, 2 * BLOCK_TOKENS, rest, 1)]
    # From a request that goes on, into blocks of its own, numbered the other way round.
    shared = opened(2, [2 + 3, 1, 0], num_cached_tokens=2 * BLOCK_TOKENS, hits=(4, 2))
    assert run(behind, **shared)[0].token == wanted.token
    # From one that has ended, one block staying where it is.
    rows = [Row(3, 2 * BLOCK_TOKENS, rest, 1)]
    stays = opened(3, [4, 7, 8], num_cached_tokens=2 * BLOCK_TOKENS, hits=(4, 2))
    assert run(rows, releases=(1,), **stays)[0].token == wanted.token
    # Block 2 is now given to another text; what was in it cannot be used any more.
    run([Row(4, 0, 3, 0)], **opened(4, [2]))
    gone = opened(5, [10, 11, 12], num_cached_tokens=2 * BLOCK_TOKENS, hits=(4, 2))
    with pytest.raises(StepRejected) as caught:
        run([Row(5, 2 * BLOCK_TOKENS, rest, 1)], **gone)
    assert (caught.value.code, caught.value.request_ids) == ("bad-step", (5,))


def test_repeated_prefill_and_release_does_not_grow_memory(kind: str, model: Path) -> None:
    pipeline = Pipeline.load(model, LAYERS, kinds=[kind])
    [engine] = pipeline.engines
    held = []
    kept = []
    for _ in range(6):
        pipeline.prefill(1, [5] * 400)
        assert engine.memory().requests == 1
        pipeline.release([1])
        memory = engine.memory()
        assert (memory.requests, memory.held) == (0, 0)
        kept.append(memory.kept)
        held.append(mx.get_active_memory())
    assert max(kept) == kept[0]
    assert max(held[1:]) <= held[1] + 400 * 4


def test_greedy_is_the_same_with_log_probabilities(kind: str, model: Path) -> None:
    pipeline = Pipeline.load(model, LAYERS, [3], kinds=[kind])
    wanted = pipeline.generate(PROMPT, 3)
    assert pipeline.generate(PROMPT, 3) == wanted
    pipeline.prefill(1, PROMPT, samplings={1: SamplingParams(temperature=0, logprobs=3)})
    [sampled] = pipeline.step([(1, len(PROMPT) - 1, PROMPT[-1:], True)])
    assert sampled.token == wanted[0] == sampled.logprobs.top[0][0]
    assert sampled.logprobs.token == sampled.logprobs.top[0][1]
    assert GREEDY.logprobs is None
