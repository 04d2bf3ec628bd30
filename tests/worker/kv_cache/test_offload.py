"""KV offloading with real engines and a real file: outputs stay what they are without it."""

import os
import random
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from pxd.executors.executor_choice import installed_kinds
from pxd.executors.offload_files import SlotFiles
from pxd.executors.protocol import LoadSpec, StepRejected
from pxd.model_options import ModelVariant
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.requests import EngineRequest
from pxd.wire import (
    BlockCopy,
    CopyDone,
    NewBlocks,
    NewRequest,
    OffloadedBlocks,
    Row,
    Step,
    Tensor,
)
from pxd.worker.backend import Backend
from tests.backends.scheduled import ScheduledPipeline
from tests.support.tiny_models import VOCABULARY, make_tiny_model
from tests.worker.load_harness import LAYERS, answer_alone, load, make_requests

REQUESTS = 24
GREEDY = SamplingParams(temperature=0)
NAMES = bytes(32), bytes([1] * 32)
TIMEOUT_S = 60.0
KINDS = [kind for kind in ("mlx", "torch") if kind in installed_kinds()]

pytestmark = pytest.mark.slow
each_kind = pytest.mark.parametrize("kind", KINDS)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("models") / "qwen3"
    return make_tiny_model("qwen3", directory, dtype="float32")


@pytest.fixture(scope="module")
def requests() -> list[EngineRequest]:
    return make_requests(random.Random(64))[:REQUESTS]


@pytest.fixture(scope="module")
def alone(model: Path, requests: list[EngineRequest]) -> dict[int, list[int]]:
    return answer_alone(model, requests)


def open_engines(model, cuts, directory, kind="mlx", **spec) -> ScheduledPipeline:
    return load(model, cuts, kind, offload_bytes=32 << 20, offload_directory=str(directory), **spec)


CASES = [
    ("mlx", ()),
    ("mlx", (2, 4)),
    # Against what MLX gives alone: kinds agree, too.
    ("torch", (2,)),
]


def count_loads(pipeline: ScheduledPipeline) -> int:
    return sum(len(step.load.blocks) for step in pipeline.steps if step.load)


@pytest.mark.parametrize(("kind", "cuts"), [case for case in CASES if case[0] in KINDS])
def test_concurrent_requests_with_offloading_match_their_solo_outputs(
    model: Path,
    requests: list[EngineRequest],
    alone: dict[int, list[int]],
    tmp_path: Path,
    kind: str,
    cuts: tuple[int, ...],
) -> None:
    rng = random.Random(len(cuts))
    pipeline = open_engines(model, cuts, tmp_path, kind)
    pipeline.start(kv_tokens=10 * BLOCK_TOKENS, prefill_chunk=90)
    arrivals = deque(requests)
    while arrivals or pipeline.head.requests:
        if arrivals and rng.random() < 0.6:
            pipeline.head.add(arrivals.popleft())
        pipeline.turn(send=rng.random() < 0.7)
        while not pipeline.reports.empty():  # Copies also end while steps are in flight.
            pipeline._take_report()
    pipeline.settle()
    assert {number: answer.tokens for number, answer in pipeline.head.answers.items()} == alone
    assert count_loads(pipeline) > 0


def tokens_of(rng: random.Random, count: int) -> list[int]:
    return [rng.randrange(VOCABULARY) for _ in range(count)]


def ask(pipeline: ScheduledPipeline, number: int, tokens: list[int]) -> None:
    pipeline.head.add(EngineRequest(request_id=number, tokens=tokens, max_new=10, sampling=GREEDY))


def check_asked_twice(
    pipeline: ScheduledPipeline, meanwhile: Callable[[], None] = lambda: None
) -> int:
    """One request, then another that takes its blocks, `meanwhile`, and the first again, which must
    get the same output. Returns how many blocks were loaded."""
    pipeline.start(kv_tokens=7 * BLOCK_TOKENS)
    rng = random.Random(3)
    prompt = tokens_of(rng, 3 * BLOCK_TOKENS + 5)
    for number in range(3):
        if number == 2:
            meanwhile()
        ask(pipeline, number, tokens_of(rng, 7 * BLOCK_TOKENS - 10) if number == 1 else prompt)
        pipeline.settle()
    assert pipeline.head.answers[0].tokens == pipeline.head.answers[2].tokens
    return count_loads(pipeline)


@each_kind
def test_a_hit_is_loaded_from_a_file_that_only_this_user_can_read(
    model: Path, tmp_path: Path, kind: str
) -> None:
    pipeline = open_engines(model, (), tmp_path / "kv", kind)
    assert check_asked_twice(pipeline) == 3
    assert {file.stat().st_mode & 0o777 for file in tmp_path.glob("kv/*/*")} == {0o600}


@each_kind
def test_a_stage_that_skips_layers_can_offload(model: Path, tmp_path: Path, kind: str) -> None:
    pipeline = open_engines(model, (2,), tmp_path, kind)
    longer = Backend(kind).engine(lambda word: pipeline.reports.put((0, word)))
    spec = LoadSpec(
        path=str(model), start=0, end=4, offload_bytes=32 << 20, offload_directory=str(tmp_path)
    )
    longer.load(spec, lambda _: None)
    pipeline.engines[0] = longer
    pipeline.engines[1].skip_to(4)
    assert check_asked_twice(pipeline) == 3


@pytest.mark.parametrize("damage", ["cut off", "changed", "deleted"])
def test_damaged_or_deleted_offload_files_are_recomputed(
    model: Path, tmp_path: Path, damage: str
) -> None:
    def harm() -> None:
        for file in tmp_path.glob("*/*"):
            size = file.stat().st_size
            os.truncate(file, 0)
            if damage == "changed":
                os.truncate(file, size)
            elif damage == "deleted":
                file.unlink()

    pipeline = open_engines(model, (), tmp_path)
    assert check_asked_twice(pipeline, harm) == 3
    assert sum(bool(file.read_bytes().strip(b"\0")) for file in tmp_path.glob("*/*")) == 3


def test_model_variants_do_not_share_offload_files(model: Path, tmp_path: Path) -> None:
    for variant in (ModelVariant(), ModelVariant(scaled_context=256)):
        pipeline = open_engines(model, (), tmp_path, variant=variant)
        pipeline.start(kv_tokens=256)
        pipeline.run([[1] * 70], 1)
        assert count_loads(pipeline) == 0
    assert len([*tmp_path.glob("*/*")]) == 2


@pytest.mark.parametrize("call", ["write", "read"])
def test_request_completes_despite_offload_read_or_write_errors(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    pipeline = open_engines(model, (), tmp_path)
    monkeypatch.setattr(SlotFiles, call, lambda *_: 1 / 0)
    check_asked_twice(pipeline)


def test_offloading_is_off_with_an_unusable_directory_or_tiny_budget(
    model: Path, tmp_path: Path
) -> None:
    (tmp_path / "file").touch()
    for directory, size in ((tmp_path / "file" / "cache", 32 << 20), (tmp_path, 1000)):
        engine = Backend("mlx").engine()
        spec = LoadSpec(
            path=str(model), start=0, end=3, offload_bytes=size, offload_directory=str(directory)
        )
        assert engine.load(spec, lambda _: None).capabilities.offload_slots == 0


def test_caches_of_unknown_kinds_are_not_offloaded(tmp_path: Path) -> None:
    path = make_tiny_model("llama4", tmp_path / "llama4", dtype="float32")
    engine = Backend("mlx").engine()
    spec = LoadSpec(
        path=str(path), start=0, end=LAYERS, offload_bytes=32 << 20, offload_directory=str(tmp_path)
    )
    info = engine.load(spec, lambda _: None)
    assert (info.capabilities.offload_slots, info.capabilities.prefix_cache) == (0, False)
    for kind in ("store", "load"):
        with pytest.raises(StepRejected, match="no KV offloading"):
            engine.step(empty_step(**{kind: BlockCopy(0, (0,), (0,))}), b"")


def empty_step(number: int = 0, **more: Any) -> Step:
    usual = {"session": 1, "rows": (), "tensor": Tensor("i32", (0,))}
    return Step(pipeline="p", step=number, **{**usual, **more})


@each_kind
def test_block_copies_with_invalid_blocks_or_slots_are_reported_as_failed(
    model: Path, tmp_path: Path, kind: str
) -> None:
    pipeline = open_engines(model, (), tmp_path, kind)
    [engine] = pipeline.engines
    slots = pipeline.infos[0].capabilities.offload_slots
    engine.step(
        empty_step(
            store=BlockCopy(5, (99,), (0,), NAMES[:1]), load=BlockCopy(6, (98,), (0,), NAMES[:1])
        ),
        b"",
    )
    with pytest.raises(StepRejected, match="2 blocks for 1 slots"):
        engine.step(empty_step(store=BlockCopy(4, (1, 2), (0,), NAMES[:1])), b"")
    new_request = {"new_requests": (NewRequest(1, GREEDY),), "new_blocks": (NewBlocks(1, (0, 1)),)}
    # The wrong order, a slot that nothing is in, and one that does not exist.
    engine.step(empty_step(1, load=BlockCopy(7, (1, 0), (0, 1), NAMES), **new_request), b"")
    engine.step(empty_step(2, load=BlockCopy(8, (0,), (3,), NAMES[:1])), b"")
    tokens = np.arange(BLOCK_TOKENS, dtype="<i4")
    filled = Step(
        pipeline="p",
        session=1,
        step=3,
        rows=(Row(1, 0, BLOCK_TOKENS, 0),),
        tensor=Tensor("i32", tokens.shape),
    )
    engine.step(filled, tokens.tobytes())
    engine.step(empty_step(4, store=BlockCopy(9, (0, 1), (slots, 1), NAMES)), b"")
    words = [pipeline.reports.get(timeout=TIMEOUT_S)[1] for _ in range(6)]
    assert words == [
        OffloadedBlocks(pipeline="p", session=1, blocks={}),
        CopyDone(pipeline="p", session=1, event=5, failed=(0,)),
        CopyDone(pipeline="p", session=1, event=6, failed=(0,)),
        CopyDone(pipeline="p", session=1, event=7, failed=(0, 1)),
        CopyDone(pipeline="p", session=1, event=8, failed=(3,)),
        CopyDone(pipeline="p", session=1, event=9, failed=(1, slots)),
    ]


@each_kind
def test_cancel_during_an_offload_load_leaks_no_blocks(
    model: Path, tmp_path: Path, kind: str
) -> None:
    """Before the first of its blocks is there, so that it has no arrays yet."""
    pipeline = open_engines(model, (2,), tmp_path, kind)

    def leave() -> None:
        ask(pipeline, 9, tokens_of(random.Random(3), 3 * BLOCK_TOKENS + 5))
        pipeline.turn()
        assert pipeline.steps[-1].load
        pipeline.head.drop(9)
        ask(pipeline, 8, [1, 2])
        pipeline.settle()

    assert check_asked_twice(pipeline, leave) == 3 + 3


@each_kind
def test_loaded_blocks_are_hit_after_a_cancel_just_after_the_load(
    model: Path, tmp_path: Path, kind: str
) -> None:
    pipeline = open_engines(model, (2,), tmp_path, kind)

    def leave() -> None:
        ask(pipeline, 9, tokens_of(random.Random(3), 3 * BLOCK_TOKENS + 5))
        pipeline.turn()
        while pipeline.turn(send=False):
            pass
        assert (count_loads(pipeline), list(pipeline.head.requests)) == (3, [9])
        pipeline.head.drop(9)

    assert check_asked_twice(pipeline, leave) == 3


@each_kind
def test_new_session_loads_blocks_offloaded_by_the_previous_one(
    model: Path, tmp_path: Path, kind: str
) -> None:
    pipeline = open_engines(model, (2,), tmp_path, kind)
    prompt = tokens_of(random.Random(3), 5 * BLOCK_TOKENS + 5)
    answers = []
    for loads in (0, 5):
        pipeline.start(kv_tokens=20 * BLOCK_TOKENS)
        answers += pipeline.run([prompt], 10, sampling=GREEDY)
        assert count_loads(pipeline) == loads
    assert answers[0].tokens == answers[1].tokens
