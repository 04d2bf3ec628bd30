"""SGLang stages on a CPU, in float32, against transformers' own code for the whole model.

This proves how models are split, loaded, paged and batched, and nothing about CUDA.
"""

import itertools
import random
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from pxd.executors.protocol import ExecutorError, LoadSpec, StepRejected
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import blocks_for
from pxd.scheduler.requests import EngineRequest
from pxd.wire import NewBlocks, NewRequest, Row, Step, Tensor
from tests.sglang.remote import RemoteEngine, opened
from tests.sglang.stages import KV_BYTES, LAYERS, Reference, Stages, pipeline
from tests.support.tiny_models import VOCABULARY
from tests.support.torch_models import make_torch_model
from tests.worker.load_harness import Knowing

PROMPT = list(range(30, 50))
GREEDY = SamplingParams(temperature=0)
SCORED = SamplingParams(temperature=0, logprobs=5)


class Case(NamedTuple):
    path: Path
    stages: Stages
    reference: Reference


@pytest.fixture(
    scope="module",
    params=[("llama", (2, 4)), ("qwen3", (3,))],
    ids=lambda param: f"{param[0]}-{len(param[1]) + 1}",
)
def case(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Case]:
    architecture, cuts = request.param
    path = make_torch_model(architecture, tmp_path_factory.mktemp("models") / architecture)
    with pipeline(path, cuts) as stages:
        yield Case(path, stages, Reference(path))


def requests_of(dice: random.Random, count: int) -> list[EngineRequest]:
    """Ragged ones, some of which begin alike."""
    families = [[dice.randrange(VOCABULARY) for _ in range(150)] for _ in range(2)]
    return [
        EngineRequest(
            request_id=number,
            tokens=[
                *dice.choice(families)[: dice.choice([0, 64, 100, 128, 150])],
                *(dice.randrange(VOCABULARY) for _ in range(dice.randint(1, 40))),
            ],
            max_new=dice.randint(1, 12),
            sampling=GREEDY,
        )
        for number in range(count)
    ]


class Direct:
    """Steps as no scheduler makes them, with blocks taken one after the other."""

    def __init__(self, stages: Stages) -> None:
        self.stages = stages
        stages.begin_session()
        self.numbers, self.blocks = itertools.count(), itertools.count()
        self.allocated: dict[int, int] = {}

    def step(
        self,
        rows: Sequence[tuple[int, int, Sequence[int], int]],
        sampling: SamplingParams = GREEDY,
        releases: Sequence[int] = (),
        new_blocks: Sequence[NewBlocks] | None = None,
    ) -> tuple[Any, ...]:
        """Run rows of (request, position, tokens, num_samples)."""
        return self.stages.step(*self.made(rows, sampling, releases, new_blocks))

    def made(
        self,
        rows: Sequence[tuple[int, int, Sequence[int], int]],
        sampling: SamplingParams = GREEDY,
        releases: Sequence[int] = (),
        new_blocks: Sequence[NewBlocks] | None = None,
    ) -> tuple[Step, bytes]:
        new = [r for r in dict.fromkeys(row[0] for row in rows) if r not in self.allocated]
        tokens = np.array([token for row in rows for token in row[2]], "<i4")
        made = []
        for request, position, some, _ in rows:
            has = self.allocated.setdefault(request, 0)
            wanted = max(0, blocks_for(position + len(some)) - has)
            made.append(NewBlocks(request, tuple(next(self.blocks) for _ in range(wanted))))
            self.allocated[request] += wanted
        step = Step(
            pipeline="p",
            session=self.stages.session,
            step=next(self.numbers),
            rows=tuple(
                Row(r, position, len(some), num_samples) for r, position, some, num_samples in rows
            ),
            tensor=Tensor("i32", tokens.shape),
            new_requests=tuple(NewRequest(number, sampling) for number in new),
            new_blocks=tuple(made if new_blocks is None else new_blocks),
            releases=tuple(releases),
        )
        return step, tokens.tobytes()

    def rejected(self, *args: Any, **options: Any) -> StepRejected:
        with pytest.raises(StepRejected) as caught:
            self.step(*args, **options)
        return caught.value


def test_outputs_are_those_of_transformers(case: Case) -> None:
    assert Direct(case.stages).step([(1, 0, PROMPT, 1)]) == tuple(case.reference.answer(PROMPT, 1))
    requests = requests_of(random.Random(1), 6)
    wanted = {r.request_id: case.reference.answer(r.tokens, r.max_new) for r in requests}
    assert case.stages.serve(requests, prefill_chunk=37, step_tokens=64) == wanted
    texts = [[*r.tokens, *wanted[r.request_id]] for r in requests]
    knowing = Knowing(texts, random.Random(2))
    assert case.stages.serve(requests, knowing, max_running=4) == wanted
    assert 0 < knowing.right < knowing.num_draft_tokens


def test_logprobs_match_transformers_at_any_chunk_boundary(case: Case) -> None:
    wanted = torch.log_softmax(case.reference.logits(PROMPT), dim=-1)[-1]
    for first in (0, 1, 7, 19):
        direct = Direct(case.stages)
        if first:
            direct.step([(1, 0, PROMPT[:first], 0)], SCORED)
        (sampled,) = direct.step([(1, first, PROMPT[first:], 1)], SCORED)
        for token, logprob in sampled.logprobs.top:
            assert logprob == pytest.approx(float(wanted[token]), abs=1e-3)


def test_a_hidden_state_that_is_a_little_off_changes_the_logits(case: Case) -> None:
    first, *rest = case.stages.engines
    scores = []
    for factor in (1.0, 1.0, 1.01):
        step, body = Direct(case.stages).made([(1, 0, PROMPT, 1)], SCORED)
        tensor, hidden = first.step(step, body)
        body = (np.frombuffer(hidden, "<f4") * np.float32(factor)).tobytes()
        step = msgspec.structs.replace(step, tensor=tensor)
        (sampled,) = Stages(rest, ()).step(step, body)
        scores.append(sampled.logprobs.top)
    assert scores[0] == scores[1] != scores[2]


def test_samples_depend_on_nothing_but_seed_and_position(case: Case) -> None:
    requests = [
        msgspec.structs.replace(
            request, sampling=SamplingParams(temperature=0.9, top_p=0.95, seed=request.request_id)
        )
        for request in requests_of(random.Random(3), 5)
    ]
    together = case.stages.serve(requests)
    assert together == case.stages.serve(requests[::-1], prefill_chunk=16, max_running=2)
    alone = [case.stages.serve([request])[request.request_id] for request in requests]
    assert list(together.values()) == alone


def test_invalid_steps_are_rejected_without_affecting_running_request(case: Case) -> None:
    direct = Direct(case.stages)
    wanted = case.reference.answer(PROMPT, 2)
    direct.step([(1, 0, PROMPT[:-1], 0)])
    for reason, rows, new_blocks in (
        ("begins at 18", [(1, 18, [1], 1)], None),
        ("begins at 20", [(1, 20, [1], 1)], None),
        ("beyond the vocabulary", [(2, 0, [VOCABULARY], 1)], None),
        ("too few blocks", [(3, 0, [1] * 65, 1)], [NewBlocks(3, (9,))]),
        ("no block 1048576", [(4, 0, [1], 1)], [NewBlocks(4, (1 << 20,))]),
        ("longer than the model's context", [(5, 0, [1] * 1025, 0)], None),
    ):
        error = direct.rejected(rows, new_blocks=new_blocks)
        assert error.code == "bad-step"
        assert reason in error.reason
    assert case.stages.engines[0].memory().requests == 1
    assert direct.step([(1, 19, PROMPT[-1:], 1)]) == (wanted[0],)
    assert direct.step([(1, 20, wanted[:1], 1)]) == (wanted[1],)


def test_release_or_new_session_frees_request_state(case: Case) -> None:
    direct = Direct(case.stages)
    direct.step([(1, 0, PROMPT, 1), (2, 0, PROMPT[:5], 1), (3, 0, PROMPT[:9], 0)])
    last = case.stages.engines[-1]
    held = last.memory()
    assert (held.requests, held.held, held.kept) == (3, 3, 0)
    direct.step([(3, 9, PROMPT[9:10], 1)], releases=[1, 2, 77])
    left = last.memory()
    assert (left.requests, left.held, left.kept) == (1, 1, 2)
    assert Direct(case.stages).step([(9, 0, PROMPT, 1)]) == tuple(case.reference.answer(PROMPT, 1))
    assert last.memory().requests == 1


def test_hidden_states_that_are_not_finite_are_reported_by_request(case: Case) -> None:
    *_, last = case.stages.engines
    rows = (Row(1, 0, 3, 1), Row(2, 0, 2, 1))
    numbers = np.ones((5, 64), "<f4")
    numbers[4, 7] = np.nan
    step = Step(
        pipeline="p",
        session=case.stages.session,
        step=0,
        rows=rows,
        tensor=Tensor("f32", (5, 64)),
        new_requests=(NewRequest(1, GREEDY), NewRequest(2, GREEDY)),
        new_blocks=(NewBlocks(1, (0,)), NewBlocks(2, (1,))),
    )
    case.stages.begin_session()
    step = msgspec.structs.replace(step, session=case.stages.session)
    with pytest.raises(StepRejected) as caught:
        last.step(step, numbers.tobytes())
    assert caught.value.code == "not-finite"
    assert "(2,) are not finite" in caught.value.reason
    assert Direct(case.stages).step([(9, 0, PROMPT, 1)]) == tuple(case.reference.answer(PROMPT, 1))


def test_a_pipeline_may_mix_executors(tmp_path: Path) -> None:
    path = make_torch_model("qwen3_moe", tmp_path / "qwen3_moe")
    requests = requests_of(random.Random(5), 4)
    reference = Reference(path)
    wanted = {r.request_id: reference.answer(r.tokens, r.max_new) for r in requests}
    with pipeline(path, (2, 4), ["sglang", "torch", "sglang"]) as stages:
        assert stages.serve(requests, prefill_chunk=50) == wanted


def without(source: Path, target: Path, name: str) -> Path:
    shutil.copytree(source, target)
    file = target / "model.safetensors"
    save_file({k: v for k, v in load_file(file).items() if k != name}, file)
    return target


def test_missing_tensor_fails_only_its_stage_and_is_named_in_the_error(tmp_path: Path) -> None:
    whole = make_torch_model("llama", tmp_path / "llama")
    path = without(whole, tmp_path / "lacking", "model.layers.4.self_attn.k_proj.weight")
    spec = LoadSpec(path=str(path), start=3, end=LAYERS, kv_bytes=KV_BYTES)
    engine = RemoteEngine()
    try:
        with pytest.raises(ExecutorError, match=r"lacks .*layers\.4\.self_attn\.k_proj\.weight"):
            engine.load(spec, lambda _: None)
    finally:
        engine.close()
    # The stage of the other layers lacks nothing.
    with opened([msgspec.structs.replace(spec, start=0, end=3)]) as [(_, info)]:
        assert 0 < info.capabilities.kv_tokens * 3 * 2 * 2 * 16 * 4 <= KV_BYTES


def test_describe_reports_splits_kv_bytes_hidden_size_and_context(tmp_path: Path) -> None:
    path = make_torch_model("qwen3", tmp_path / "qwen3")
    engine = RemoteEngine()
    try:
        found = engine.describe(str(path))
    finally:
        engine.close()
    assert found.splits == (1, 2, 3, 4, 5)
    assert found.kv_bytes_per_token == (2 * 2 * 16 * 4,) * LAYERS
    assert (found.hidden_size, found.context) == (64, 1024)
    assert found.tied
