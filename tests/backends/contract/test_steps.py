"""An engine on one tiny model: what it refuses, what survives that, and what it holds."""

import gc
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import mlx.core as mx
import msgspec
import pytest

from pxd.executors.protocol import ExecutorError, LoadSpec, StepRejected, TokenWithLogprobs
from pxd.models.describe import describe_files
from pxd.request_options import History, SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.requests import build_sampling_history
from pxd.wire import NewBlocks, NewRequest, Row, Step, Tensor
from pxd.worker.backend import Backend
from pxd.worker.engine import Engine
from tests.backends.contract.loading import (
    LAYERS,
    Editor,
    edited_copy,
    in_format_of,
    load,
    needs_safetensors,
)
from tests.backends.pipeline import GREEDY, Pipeline, allocated, new_engine, torch_weight_bytes
from tests.backends.toy.runner import ToyRunner
from tests.models.files import keep_part
from tests.support.tiny_models import VOCABULARY, make_tiny_model

PROMPT = list(range(30, 50))

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_tiny_model("qwen3", tmp_path_factory.mktemp("models") / "qwen3")


@pytest.fixture(scope="module")
def model(kind: str, original: Path) -> Path:
    return in_format_of(kind, original)


@pytest.fixture(scope="module")
def sharded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Untied, so that both ends have tensors of their own; layers lie in different files."""
    return make_tiny_model("llama", tmp_path_factory.mktemp("models") / "llama", shards=8)


def make_step(
    rows: Sequence[Row],
    tensor: Tensor,
    new_requests: Sequence[int] = (),
    releases: Sequence[int] = (),
) -> Step:
    """Of session 0. Requests that open get two blocks of KV."""
    return Step(
        pipeline="p",
        session=0,
        step=0,
        rows=tuple(rows),
        tensor=tensor,
        new_requests=tuple(NewRequest(number, GREEDY) for number in new_requests),
        new_blocks=tuple(map(allocated, dict.fromkeys(new_requests))),
        releases=tuple(releases),
    )


def tokens(count: int, value: int = 1) -> tuple[Tensor, bytes]:
    return Tensor("i32", (count,)), value.to_bytes(4, "little", signed=True) * count


def rejected(engine: Engine, step: Step, body: bytes) -> StepRejected:
    with pytest.raises(StepRejected) as caught:
        engine.step(step, body)
    return caught.value


@pytest.mark.parametrize(
    ("rows", "new_requests", "code", "names"),
    [
        ([Row(9, 0, 1, 1)], [], "unknown-request", (9,)),
        ([Row(1, 3, 1, 1)], [], "bad-step", (1,)),
        ([Row(1, 5, 1, 1)], [], "bad-step", (1,)),
        ([Row(2, 1, 1, 1)], [2], "bad-step", (2,)),
        ([Row(1, 4, 1, 1)], [1], "bad-step", (1,)),
        ([Row(2, 0, 1, 1)], [2, 2], "bad-step", (2,)),
        ([Row(1, 4, 1, 1), Row(1, 5, 1, 1)], [], "bad-step", (1,)),
        ([Row(1, 4, 1, 0), Row(1, 4, 1, 1)], [], "bad-step", (1,)),
        ([Row(1, 4, 2, 3)], [], "bad-step", (1,)),
        ([Row(1, 4, 2, 2), Row(1, 5, 1, 1)], [], "bad-step", (1,)),
    ],
)
def test_invalid_step_is_rejected_and_leaves_open_requests_intact(
    kind: str,
    model: Path,
    rows: list[Row],
    new_requests: list[int],
    code: str,
    names: tuple[int, ...],
) -> None:
    engine = load(kind, model)
    tensor, body = tokens(4)
    engine.step(make_step([Row(1, 0, 4, 0)], tensor, [1]), body)
    tensor, body = tokens(sum(row.num_tokens for row in rows))
    error = rejected(engine, make_step(rows, tensor, new_requests), body)
    assert (error.code, error.request_ids) == (code, names)
    assert engine.memory().requests == 1
    tensor, body = tokens(1)
    assert len(engine.step(make_step([Row(1, 4, 1, 1)], tensor), body)) == 1


@pytest.mark.parametrize("token", [-1, VOCABULARY, 2**31 - 1])
def test_token_ids_outside_the_vocabulary_are_rejected(kind: str, model: Path, token: int) -> None:
    tensor, body = tokens(2, token)
    error = rejected(load(kind, model), make_step([Row(1, 0, 2, 1)], tensor, [1]), body)
    assert (error.code, error.request_ids) == ("bad-step", (1,))


@pytest.mark.parametrize(
    "tensor", [Tensor("f32", (2, 63)), Tensor("f32", (3, 64)), Tensor("i32", (2, 64))]
)
def test_hidden_states_of_another_shape_or_type_are_rejected(
    kind: str, model: Path, tensor: Tensor
) -> None:
    engine = load(kind, model, 2, 4)
    step = make_step([Row(1, 0, 2, 0)], tensor, [1])
    assert rejected(engine, step, bytes(tensor.nbytes)).code == "bad-step"


def test_a_step_beyond_the_kv_budget_is_rejected(kind: str, model: Path) -> None:
    engine = new_engine(kind)
    per_token = sum(Backend(kind).describe(model).kv_bytes_per_token)
    info = engine.load(
        LoadSpec(path=str(model), start=0, end=LAYERS, kv_bytes=per_token * 128), lambda _: None
    )
    assert info.capabilities.kv_tokens == 128
    tensor, body = tokens(100)
    engine.step(make_step([Row(0, 0, 100, 0)], tensor, [0]), body)
    step = make_step([Row(1, 0, 100, 0)], tensor, [1])
    assert rejected(engine, step, body).code == "bad-step"
    assert engine.memory().requests == 1
    same_blocks = msgspec.structs.replace(step, new_blocks=(NewBlocks(1, (0, 1)),), releases=(0,))
    assert engine.step(same_blocks, body) == ()


def test_request_beyond_the_context_is_rejected_and_others_go_on(kind: str, model: Path) -> None:
    if kind != "sglang":
        pytest.skip("it also computes positions beyond the trained context")
    pipeline = Pipeline.load(model, LAYERS, kinds=[kind])
    wanted = pipeline.generate(PROMPT, 1)
    pipeline.prefill(1, PROMPT)
    context = Backend(kind).describe(model).context
    with pytest.raises(StepRejected, match="longer than the model's context") as caught:
        pipeline.step([(2, 0, [1] * (context + 1), False)])
    assert (caught.value.code, caught.value.request_ids) == ("bad-step", (2,))
    assert list(pipeline.step([(1, len(PROMPT) - 1, PROMPT[-1:], True)])) == wanted


def test_step_before_load_is_rejected_as_not_ready(kind: str) -> None:
    tensor, body = tokens(1)
    step = make_step([Row(1, 0, 1, 1)], tensor, [1])
    assert rejected(new_engine(kind), step, body).code == "not-ready"


def test_empty_step_releases_requests_and_returns_empty_output(kind: str, model: Path) -> None:
    tensor, body = tokens(4)
    empty = make_step([], Tensor("i32", (0,)), releases=[1, 99])
    for engine, answer in (
        (load(kind, model), ()),
        (load(kind, model, 0, 3), (Tensor("i32", (0,)), b"")),
    ):
        engine.step(make_step([Row(1, 0, 4, 0)], tensor, [1]), body)
        assert engine.memory().requests == 1
        assert engine.step(empty, b"") == answer
        assert engine.memory().requests == 0


def test_engine_memory_counts_in_use_and_cached_kv_blocks(kind: str, model: Path) -> None:
    engine = load(kind, model)
    tensor, body = tokens(BLOCK_TOKENS + 1)
    engine.step(make_step([Row(0, 0, BLOCK_TOKENS + 1, 0)], tensor, [0]), body)
    assert (engine.memory().held, engine.memory().kept) == (2, 0)
    engine.step(make_step([], Tensor("i32", (0,)), releases=[0]), b"")
    assert (engine.memory().held, engine.memory().kept) == (0, 2)
    # Its blocks are given to another one, so nothing of it can be asked for.
    step = make_step([Row(2, 0, BLOCK_TOKENS + 1, 0)], tensor, [2])
    engine.step(msgspec.structs.replace(step, new_blocks=(NewBlocks(2, (0, 1)),)), body)
    assert (engine.memory().held, engine.memory().kept) == (2, 0)


def test_one_step_can_mix_prefill_and_decode_rows_of_several_requests(
    kind: str, model: Path
) -> None:
    pipeline = Pipeline.load(model, LAYERS, [2], kinds=[kind])
    wanted = {number: pipeline.generate(PROMPT[number:], 1) for number in (1, 2, 3)}
    pipeline.prefill(3, PROMPT[3:])
    got = pipeline.step(
        [
            (1, 0, PROMPT[1:8], False),
            (3, len(PROMPT) - 4, PROMPT[-1:], True),
            (2, 0, PROMPT[2:], True),
            (1, 7, PROMPT[8:-1], False),
            (1, len(PROMPT) - 2, PROMPT[-1:], True),
        ]
    )
    assert list(got) == wanted[3] + wanted[2] + wanted[1]


def test_sampling_is_the_same_alone_in_a_batch_and_in_any_split(kind: str, model: Path) -> None:
    samplings = {
        1: SamplingParams(temperature=0.9, seed=5),
        2: SamplingParams(temperature=1.2, top_p=0.9, seed=6),
        3: SamplingParams(temperature=0.7, top_k=20, seed=7),
        4: GREEDY,
    }

    def run(cuts: list[int], groups: list[list[int]]) -> dict[int, list[int]]:
        pipeline = Pipeline.load(model, LAYERS, cuts, kinds=[kind])
        sequences = {number: PROMPT[number:] for number in samplings}
        for number in samplings:
            pipeline.prefill(number, sequences[number], samplings=samplings)
        for _ in range(6):
            for group in groups:
                rows = [(n, len(sequences[n]) - 1, sequences[n][-1:], True) for n in group]
                for number, token in zip(group, pipeline.step(rows), strict=True):
                    sequences[number].append(token)
        return sequences

    alone = run([], [[1], [2], [3], [4]])
    assert run([], [[1, 2, 3, 4]]) == alone
    assert run([1, 4], [[4, 2], [3, 1]]) == alone


PENALTIES = {
    1: SamplingParams(temperature=0, repetition_penalty=0.4),
    2: SamplingParams(temperature=0.9, presence_penalty=-2, frequency_penalty=-1, seed=8),
    3: SamplingParams(
        temperature=1.1, min_p=0.1, repetition_penalty=0.5, logit_bias=((3, 2.0),), seed=9
    ),
    4: SamplingParams(temperature=0, frequency_penalty=-2, logprobs=2),
}


def test_penalties_match_alone_batched_and_after_reopening_the_request(
    kind: str,
    model: Path,
) -> None:
    def run(groups: list[list[int]], again_at: int = -1) -> dict[int, list[int]]:
        pipeline = Pipeline.load(model, LAYERS, [2], kinds=[kind])
        sequences = {number: PROMPT[number:] for number in PENALTIES}

        def begin(number: int) -> None:
            tokens, prompt = sequences[number], len(PROMPT) - number
            history = build_sampling_history(PENALTIES[number], tokens, prompt)
            pipeline.prefill(number, tokens, samplings=PENALTIES, histories={number: history})

        for number in PENALTIES:
            begin(number)
        for count in range(12):
            if count == again_at:
                pipeline.release(list(PENALTIES))
                for number in PENALTIES:
                    begin(number)
            for group in groups:
                rows = [(n, len(sequences[n]) - 1, sequences[n][-1:], True) for n in group]
                for number, sampled in zip(group, pipeline.step(rows), strict=True):
                    sequences[number].append(
                        sampled.token if isinstance(sampled, TokenWithLogprobs) else sampled
                    )
        return sequences

    alone = run([[1], [2], [3], [4]])
    assert run([[1, 2, 3, 4]]) == alone
    assert run([[4, 2], [3, 1]], again_at=7) == alone
    plain = Pipeline.load(model, LAYERS, kinds=[kind])
    for number in (1, 4):
        assert alone[number] != PROMPT[number:] + plain.generate(PROMPT[number:], 12)


def test_out_of_vocabulary_ids_in_sampling_params_and_history_are_ignored(
    kind: str, model: Path
) -> None:
    """They may come from any head; the vocabulary is this stage's."""
    pipeline = Pipeline.load(model, LAYERS, kinds=[kind])
    wanted = pipeline.generate(PROMPT, 2)
    odd = SamplingParams(
        temperature=0,
        repetition_penalty=1.000001,
        logit_bias=(((1 << 31) - 1, 5.0),),
        suppressed=((1 << 31) - 1,),
        min_length=1000,
    )
    history = History(prompt=((1 << 31) - 1,) * 3, output=((1 << 31) - 1,))
    pipeline.prefill(1, PROMPT, samplings={1: odd}, histories={1: history})
    assert list(pipeline.step([(1, len(PROMPT) - 1, PROMPT[-1:], True)])) == wanted[:1]


def test_logits_that_are_not_finite_end_the_step_but_not_the_engine(
    kind: str, original: Path, tmp_path: Path
) -> None:
    def poison(weights: dict[str, mx.array]) -> dict[str, mx.array]:
        table = weights["model.embed_tokens.weight"]
        table[7] = float("nan")
        return weights

    # Tied weights would put the NaN into everybody's logits.
    path = edited_copy(
        original,
        tmp_path / "poisoned",
        lambda w: poison({**w, "lm_head.weight": mx.array(w["model.embed_tokens.weight"])}),
    )
    config = json.loads((path / "config.json").read_text())
    (path / "config.json").write_text(json.dumps({**config, "tie_word_embeddings": False}))
    pipeline = Pipeline.load(in_format_of(kind, path), LAYERS, kinds=[kind])
    wanted = pipeline.generate(PROMPT, 3)
    pipeline.prefill(1, PROMPT)
    pipeline.prefill(2, [7, 8, 9])
    with pytest.raises(StepRejected) as caught:
        pipeline.step([(2, 2, [9], True)])
    assert caught.value.code == "not-finite"
    assert caught.value.request_ids == (2,)
    assert "the logits of requests (2,) are not finite" in caught.value.reason
    assert list(pipeline.step([(1, len(PROMPT) - 1, PROMPT[-1:], True)])) == wanted[:1]


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), float("-inf")])
def test_non_finite_hidden_states_end_the_step_in_the_stage_that_made_them(
    kind: str, original: Path, tmp_path: Path, bad: float
) -> None:
    def poison(weights: dict[str, mx.array]) -> dict[str, mx.array]:
        weights["model.layers.3.mlp.down_proj.weight"][5, 7] = bad
        return weights

    path = in_format_of(kind, edited_copy(original, tmp_path / "poisoned", poison))
    if kind == "sglang":  # It tries its kernels when it loads, and cannot tell them from weights.
        with pytest.raises(ExecutorError, match="not finite"):
            load(kind, path, 2, 4)
        return
    pipeline = Pipeline.load(path, LAYERS, cuts=[2, 4], kinds=[kind])
    # MLX validates speculation with the weights, so these leave it without draft tokens.
    samples = 1 if kind == "mlx" else 2
    for rows in ([(1, 0, PROMPT, 0)], [(2, 0, [9], 1)], [(3, 0, [4, 5], samples)]):
        with pytest.raises(StepRejected) as caught:
            pipeline.step(rows)
        assert caught.value.code == "not-finite"
        assert caught.value.request_ids == (rows[0][0],)
        assert caught.value.reason.startswith("NotFinite: the hidden states")


def where_a_step_runs(kind: str) -> tuple[Any, str]:
    """A class and its method."""
    if kind == "mlx":
        from pxd.backends.mlx.runner import MlxRunner

        return MlxRunner, "forward"
    if kind == "llama.cpp":
        from pxd.backends.llama_cpp.context import LlamaContext

        return LlamaContext, "decode"
    if kind == "toy":
        return ToyRunner, "forward"
    if kind == "sglang":
        pytest.skip("its engine runs in another process, out of this test's reach")
    from pxd.backends.torch.stage import TorchStage

    return TorchStage, "forward"


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (MemoryError(), "out-of-memory"),
        (RuntimeError("[malloc] Unable to allocate 17179869184 bytes."), "out-of-memory"),
        (RuntimeError("[metal::malloc] Attempting to allocate 9 bytes"), "out-of-memory"),
        (RuntimeError("cudaMallocAsync failed: out of memory"), "out-of-memory"),
        (RuntimeError("DefaultCPUAllocator: can't allocate memory"), "out-of-memory"),
        (RuntimeError("[matmul] shapes do not match"), "executor-failed"),
        (ValueError("out of memory"), "executor-failed"),
    ],
)
def test_forward_error_maps_to_oom_or_failed_and_releases_the_request(
    kind: str, model: Path, monkeypatch: pytest.MonkeyPatch, error: Exception, code: str
) -> None:
    runs_steps = where_a_step_runs(kind)
    pipeline = Pipeline.load(model, LAYERS, kinds=[kind])
    wanted = pipeline.generate(PROMPT, 3)
    pipeline.prefill(7, PROMPT)

    def fail(*_: object, **__: object) -> None:
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(*runs_steps, fail)
        with pytest.raises(StepRejected) as caught:
            pipeline.step([(7, len(PROMPT) - 1, PROMPT[-1:], True)])
    assert (caught.value.code, caught.value.request_ids) == (code, (7,))
    [engine] = pipeline.engines
    assert engine.memory().requests == 0
    assert pipeline.generate(PROMPT, 3) == wanted


def test_only_own_layers_take_memory(kind: str, model: Path) -> None:
    if kind == "sglang":
        pytest.skip("its engine runs in another process, out of this test's reach")
    needs_safetensors(kind)
    description = Backend(kind).describe(model)
    engine = new_engine(kind)
    gc.collect()
    before = mx.get_active_memory()
    engine.load(LoadSpec(path=str(model), start=2, end=4), lambda _: None)
    if kind == "toy":
        taken = sum(weight.nbytes for weight in engine.runner._weights.values())
    else:
        taken = mx.get_active_memory() - before if kind == "mlx" else torch_weight_bytes(engine)
    # A few small arrays (frequencies, scalars) belong to no tensor of the checkpoint.
    assert 0 <= taken - sum(description.layer_bytes[2:4]) < 4096


def test_load_progress_rises_monotonically_to_one(kind: str, model: Path) -> None:
    seen: list[float] = []
    new_engine(kind).load(LoadSpec(path=str(model), start=0, end=LAYERS), seen.append)
    assert seen == sorted(seen)
    assert seen[-1] == 1.0


def test_a_stage_loads_with_only_its_own_tensors(kind: str, sharded: Path, tmp_path: Path) -> None:
    needs_safetensors(kind)
    wanted = Pipeline.load(sharded, LAYERS, kinds=[kind]).generate(PROMPT, 4)
    engines = []
    for start, end in ((0, 2), (2, 4), (4, 6)):
        tensors = describe_files(sharded).tensors_for(start, end)
        engines.append(load(kind, keep_part(sharded, tmp_path / f"{start}", tensors), start, end))
    assert Pipeline(engines).generate(PROMPT, 4) == wanted


def test_invalid_load_gives_a_clear_error_and_leaves_the_engine_usable(
    kind: str, model: Path, tmp_path: Path
) -> None:
    engine = new_engine(kind)

    def refused(path: Path, start: int = 0, end: int = LAYERS) -> str:
        spec = LoadSpec(path=str(path), start=start, end=end)
        with pytest.raises(ExecutorError) as caught:
            engine.load(spec, lambda _: None)
        return str(caught.value)

    assert "no layers 4–9" in refused(model, 3, 9)
    assert "no layers 4–3" in refused(model, 3, 3)
    assert "no directory" in refused(tmp_path / "nowhere")
    needs_safetensors(kind)

    def without(name: str) -> Editor:
        return lambda weights: {key: value for key, value in weights.items() if name not in key}

    lacking = edited_copy(model, tmp_path / "lacking", without("layers.3.mlp.up_proj"))
    assert "lacks model.layers.3.mlp.up_proj.weight" in refused(lacking)
    engine.load(LoadSpec(path=str(lacking), start=0, end=3), lambda _: None)
    assert "already holds a stage" in refused(model)
