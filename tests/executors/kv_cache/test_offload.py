"""KV offloading with real engines and a real file: outputs stay what they are without it."""

import os
import random
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from pxd.executors.backends import Backend
from pxd.executors.client.executor_choice import installed_kinds
from pxd.executors.kv_cache.offload_files import SlotFiles
from pxd.executors.protocol import LoadSpec, StepRejected
from pxd.model_options import ModelVariant
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.requests import EngineRequest
from pxd.scheduler.scheduler import Scheduler
from pxd.wire import (
    BlockCopy,
    CopyDone,
    NewBlocks,
    NewRequest,
    OffloadedBlocks,
    Row,
    SampledToken,
    Step,
    Tensor,
)
from tests.executors.worker.load_harness import LAYERS, Engines, answer_alone, make_requests
from tests.scheduler.configs import scheduler_config
from tests.support.tiny_models import VOCABULARY, make_tiny_model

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
    engines = Engines(model, ())
    return {request.request_id: answer_alone(engines, request) for request in requests}


def open_engines(model: Path, cuts: tuple[int, ...], directory: Path, kind: str = "mlx") -> Engines:
    return Engines(model, cuts, kind, offload_bytes=32 << 20, offload_directory=str(directory))


CASES = [
    ("mlx", ()),
    ("mlx", (2, 4)),
    # Against what MLX gives alone: kinds agree, too.
    ("torch", (2,)),
]


class Served:
    """A scheduler over engines. What the stages report arrives when it arrives."""

    def __init__(self, engines: Engines, **options: Any) -> None:
        self.engines = engines
        self.scheduler = Scheduler(
            scheduler_config(
                stages=len(engines.stages),
                offload_slots=engines.info.capabilities.offload_slots,
                shares_blocks=engines.info.capabilities.shares_blocks,
                **options,
            )
        )
        self.answers: dict[int, list[int]] = {}
        self.flying: deque[tuple[int, list[SampledToken]]] = deque()
        self.loads = 0
        engines.session += 1
        self.scheduler.announce_session()
        self.settle()
        # As the head does: nothing is stored or found before all stages have listed their slots.
        while self.scheduler.kv_cache.offload.is_awaiting_slot_reports:
            self.take_reports(wait=True)

    def take_reports(self, *, wait: bool = False) -> None:
        while wait or not self.engines.copied.empty():
            stage, word = self.engines.copied.get(timeout=TIMEOUT_S)
            wait = False
            if word.session != self.engines.session:
                continue
            if isinstance(word, OffloadedBlocks):
                self.scheduler.kv_cache.offload.restore_slots(stage, word.blocks)
            else:
                self.scheduler.copy_done(word.event, stage, word.failed)

    def turn(self, *, send: bool = True) -> bool:
        """Send a step or take one's results; False if there is nothing to do."""
        self.take_reports()
        step = self.scheduler.schedule() if send else None
        if step is not None:
            self.loads += len(step.load.blocks) if step.load else 0
            self.flying.append((step.number, self.engines.run(step)))
        elif self.flying:
            for result in self.scheduler.step_done(*self.flying.popleft()):
                self.answers.setdefault(result.request_id, []).extend(result.tokens)
        elif self.scheduler.kv_cache.offload.is_copying:
            self.take_reports(wait=True)
        else:
            return False
        return True

    def settle(self) -> None:
        while self.turn():
            pass
        assert not self.scheduler.request_ids
        assert self.scheduler.kv_cache.pool.num_used == 0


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
    served = Served(
        open_engines(model, cuts, tmp_path, kind),
        kv_tokens=10 * BLOCK_TOKENS,
        max_in_flight=len(cuts) + 1,
        prefill_chunk=90,
    )
    arrivals = deque(requests)
    while arrivals or served.scheduler.request_ids:
        if arrivals and rng.random() < 0.4:
            served.scheduler.add(arrivals.popleft())
        served.turn(send=rng.random() < 0.7)
    served.settle()
    assert served.answers == alone
    assert served.loads > 0


def tokens_of(rng: random.Random, count: int) -> list[int]:
    return [rng.randrange(VOCABULARY) for _ in range(count)]


def served_twice(served: Served, meanwhile: Callable[[], None] = lambda: None) -> list[list[int]]:
    """One request, then others that take its blocks, `meanwhile`, and the same one again."""
    rng = random.Random(3)
    prompt = tokens_of(rng, 3 * BLOCK_TOKENS + 5)
    capacity = served.scheduler.kv_cache.pool.capacity * BLOCK_TOKENS
    for number in range(3):
        if number == 2:
            meanwhile()
        tokens = tokens_of(rng, capacity - 10) if number == 1 else prompt
        served.scheduler.add(
            EngineRequest(request_id=number, tokens=tokens, max_new=10, sampling=GREEDY)
        )
        served.settle()
    return [served.answers[0], served.answers[2]]


@each_kind
def test_a_hit_is_loaded_from_a_file_that_only_this_user_can_read(
    model: Path, tmp_path: Path, kind: str
) -> None:
    served = Served(open_engines(model, (), tmp_path / "kv", kind), kv_tokens=7 * BLOCK_TOKENS)
    first, second = served_twice(served)
    assert first == second
    assert served.loads == 3
    assert {file.stat().st_mode & 0o777 for file in tmp_path.glob("kv/*/*")} == {0o600}


@each_kind
def test_a_stage_that_skips_layers_can_offload(model: Path, tmp_path: Path, kind: str) -> None:
    engines = open_engines(model, (2,), tmp_path, kind)
    longer = Backend(kind).engine(lambda word: engines.copied.put((0, word)))
    spec = LoadSpec(
        path=str(model), start=0, end=4, offload_bytes=32 << 20, offload_directory=str(tmp_path)
    )
    longer.load(spec, lambda _: None)
    engines.stages[0] = longer
    engines.stages[1].skip_to(4)
    served = Served(engines, kv_tokens=7 * BLOCK_TOKENS)
    first, second = served_twice(served)
    assert first == second
    assert served.loads == 3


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

    served = Served(open_engines(model, (), tmp_path), kv_tokens=7 * BLOCK_TOKENS)
    first, second = served_twice(served, harm)
    assert first == second
    assert served.loads == 3
    assert sum(bool(file.read_bytes().strip(b"\0")) for file in tmp_path.glob("*/*")) == 3


def test_model_variants_do_not_share_offload_files(model: Path, tmp_path: Path) -> None:
    for variant in (ModelVariant(), ModelVariant(scaled_context=256)):
        offloading: Any = {"offload_bytes": 1 << 24, "offload_directory": str(tmp_path)}
        served = Served(Engines(model, (), "mlx", variant=variant, **offloading), kv_tokens=256)
        served.scheduler.add(
            EngineRequest(request_id=0, tokens=[1] * 70, max_new=1, sampling=GREEDY)
        )
        served.settle()
        assert served.loads == 0
    assert len([*tmp_path.glob("*/*")]) == 2


@pytest.mark.parametrize("call", ["write", "read"])
def test_request_completes_despite_offload_read_or_write_errors(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    served = Served(open_engines(model, (), tmp_path), kv_tokens=7 * BLOCK_TOKENS)
    monkeypatch.setattr(SlotFiles, call, lambda *_: 1 / 0)
    first, second = served_twice(served)
    assert first == second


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
    engines = open_engines(model, (), tmp_path, kind)
    [engine] = engines.stages
    slots = engines.info.capabilities.offload_slots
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
    words = [engines.copied.get(timeout=TIMEOUT_S)[1] for _ in range(6)]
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
    served = Served(open_engines(model, (2,), tmp_path, kind), kv_tokens=7 * BLOCK_TOKENS)

    def leave() -> None:
        rng = random.Random(3)
        prompt = tokens_of(rng, 3 * BLOCK_TOKENS + 5)
        served.scheduler.add(
            EngineRequest(request_id=9, tokens=prompt, max_new=10, sampling=GREEDY)
        )
        step = served.scheduler.schedule()
        assert step is not None
        assert step.load is not None
        served.engines.run(step)
        assert served.scheduler.cancel(9)
        served.scheduler.step_done(step.number, [])
        served.scheduler.add(
            EngineRequest(request_id=8, tokens=[1, 2], max_new=10, sampling=GREEDY)
        )
        served.settle()

    first, second = served_twice(served, leave)
    assert first == second
    assert served.loads == 3


@each_kind
def test_loaded_blocks_are_hit_after_a_cancel_just_after_the_load(
    model: Path, tmp_path: Path, kind: str
) -> None:
    served = Served(open_engines(model, (2,), tmp_path, kind), kv_tokens=7 * BLOCK_TOKENS)

    def leave() -> None:
        prompt = tokens_of(random.Random(3), 3 * BLOCK_TOKENS + 5)
        served.scheduler.add(
            EngineRequest(request_id=9, tokens=prompt, max_new=10, sampling=GREEDY)
        )
        served.turn()
        while served.turn(send=False):
            pass
        assert served.loads == 3
        assert served.scheduler.cancel(9)

    first, second = served_twice(served, leave)
    assert first == second
    assert served.loads == 3


@each_kind
def test_new_session_loads_blocks_offloaded_by_the_previous_one(
    model: Path, tmp_path: Path, kind: str
) -> None:
    engines = open_engines(model, (2,), tmp_path, kind)
    prompt = tokens_of(random.Random(3), 5 * BLOCK_TOKENS + 5)
    answers = []
    for loads in (0, 5):
        served = Served(engines, kv_tokens=20 * BLOCK_TOKENS)
        served.scheduler.add(
            EngineRequest(request_id=1, tokens=prompt, max_new=10, sampling=GREEDY)
        )
        served.settle()
        assert served.loads == loads
        answers.append(served.answers[1])
    assert answers[0] == answers[1]
