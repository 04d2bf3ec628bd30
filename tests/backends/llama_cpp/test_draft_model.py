"""Draft files propose what `llama-server` does, change no answer, and never cost the model."""

import json
import weakref
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import numpy as np
import pytest
from trio.testing import MockClock

pytest.importorskip("llama_cpp")

from pxd.backends.llama_cpp.describe import describe
from pxd.cluster import pipeline_status
from pxd.cluster.reports import LOST_DRAFTER
from pxd.executors.protocol import CacheTarget, ExecutorDied, StageInfo
from pxd.models.formats.gguf import read_header
from pxd.planning.model import Layout
from pxd.request_options import SamplingParams
from pxd.serving.pipeline.kv_cache_resizer import KvCacheResizer
from tests.backends.llama_cpp.answers import Reference, message
from tests.backends.llama_cpp.tiny import tiny_gguf
from tests.backends.llama_cpp.tiny_drafters import (
    LAYERS,
    NUM_DRAFTS,
    PROMPT,
    SERVER_DRAFTS,
    TARGETS,
    write_with_drafter,
)
from tests.backends.scheduled import Proposer, ScheduledPipeline
from tests.models.gguf_files import directory_of
from tests.support.markers import extended_except

WHOLE = (0, LAYERS)
SPLIT = (0, 8, LAYERS)
SEEDED = SamplingParams(temperature=1.5, seed=7)
whole_and_split = pytest.mark.parametrize("bounds", [WHOLE, SPLIT], ids=["whole", "split"])


def load(file: Path, bounds: Sequence[int] = WHOLE) -> ScheduledPipeline:
    path = directory_of(file, file.parent)
    pipeline = ScheduledPipeline.load(path, bounds, ["llama.cpp"], context=1024, kv_bytes=1 << 28)
    pipeline.start()
    return pipeline


def why_no_drafter(info: StageInfo) -> str:
    [reason] = (path.reason for path in info.fast_paths if path.name == "mtp")
    assert info.capabilities.has_mtp == (not reason)
    return reason


@whole_and_split
@pytest.mark.parametrize("kind", extended_except(list(TARGETS), "mtp", "dspark"))
def test_drafts_are_those_of_llama_server(tmp_path: Path, kind: str, bounds: Sequence[int]) -> None:
    pipeline = load(write_with_drafter(kind, tmp_path), bounds)
    assert not why_no_drafter(pipeline.infos[-1])
    without_eos = SamplingParams(temperature=0, logit_bias=((261, -100), (263, -100)))
    # A step's plan has only placeholders for the drafts that the engine keeps.
    first = pipeline.engines[0]
    with patch.object(first, "step", wraps=first.step) as run_step:
        pipeline.run([PROMPT], 18, drafts=3, sampling=without_eos)
    drafts = [
        np.frombuffer(body, np.int32)[1:].tolist()
        for (step, body), _ in run_step.call_args_list
        if step.rows and step.rows[0].num_samples > 1
    ]
    assert drafts[:NUM_DRAFTS] == json.loads(SERVER_DRAFTS.read_text())[kind]


@pytest.mark.usefixtures("card")
@pytest.mark.parametrize("kind", extended_except(list(TARGETS), "mtp", "dspark"))
def test_drafts_from_a_cards_candidates_are_those_of_llama_server(
    tmp_path: Path, kind: str
) -> None:
    test_drafts_are_those_of_llama_server(tmp_path, kind, WHOLE)


@whole_and_split
@pytest.mark.parametrize("kind", extended_except(list(TARGETS), "dflash"))
def test_drafts_keep_output_with_prefix_hits_and_concurrent_requests(
    tmp_path: Path, kind: str, bounds: Sequence[int]
) -> None:
    pipeline = load(write_with_drafter(kind, tmp_path), bounds)
    answers = []
    for drafts in (0, 3):
        pipeline.start()
        [first] = pipeline.run([PROMPT], 30, drafts=drafts, sampling=SEEDED)
        prompts = [message(1, 20), PROMPT + first.tokens + message(2, 20)]
        other, turn = pipeline.run(prompts, 30, drafts=drafts, sampling=SEEDED, arrivals=[6])
        answers.append((first.tokens, other.tokens, turn.tokens, turn.cached))
        assert turn.cached >= 192
    assert answers[0] == answers[1]
    assert pipeline.engines[-1]._mtp is not None


@pytest.mark.parametrize("num_drafts", [3, 7], ids=["snapshots", "replay"])
def test_deepseek_v4_keeps_its_prefix_cache_with_drafts(tmp_path: Path, num_drafts: int) -> None:
    file = tiny_gguf("deepseek4", LAYERS, tmp_path)
    pipeline = load(file)
    assert pipeline.infos[0].capabilities.can_rollback
    [plain] = pipeline.run([PROMPT], 40)
    pipeline.start(lambda: Proposer(PROMPT + plain.tokens))
    [drafted] = pipeline.run([PROMPT], 40, drafts=num_drafts)
    assert drafted.tokens == plain.tokens
    assert len(pipeline.steps) < 30
    turn = PROMPT + plain.tokens + message(0, 9)
    [resumed] = pipeline.run([turn], 10)
    assert resumed.cached >= 192
    Reference(tmp_path).check(turn, resumed)


@pytest.mark.parametrize(
    ("kind", "settings", "reason"),
    [
        pytest.param("dflash", {"target_layers": [2, 9, 10]}, "reads layer 2", id="other-stage"),
        pytest.param("dflash", {"target_layers": [9, 10, 40]}, "another model", id="deeper"),
        pytest.param("dflash", {"embedding_length": 128}, "cannot load", id="wider"),
        pytest.param("dspark", {"attention.sliding_window": 0}, "n_swa", id="aborts"),
        pytest.param("dflash", {}, "not finite", id="damaged-weights"),
    ],
)
def test_bad_draft_file_disables_drafting_but_the_model_still_serves(
    tmp_path: Path, kind: str, settings: dict, reason: str
) -> None:
    model = write_with_drafter(kind, tmp_path, **settings)
    draft_file = tmp_path / f"{kind}-model.gguf"
    with draft_file.open("r+b") as file:
        file.seek(read_header(draft_file).tensors["output_norm.weight"].offset)
        file.write(np.float32("nan").tobytes())
    pipeline = load(model, SPLIT)
    assert reason in why_no_drafter(pipeline.infos[-1])
    [output] = pipeline.run([PROMPT[:20]], 5, drafts=3)
    draft_file.unlink()
    Reference(tmp_path).check(PROMPT[:20], output)


def test_rebuild_drops_the_drafter_for_context_and_restores_it_with_memory(tmp_path: Path) -> None:
    pipeline = load(write_with_drafter("dflash", tmp_path))
    [engine] = pipeline.engines
    weights = weakref.ref(engine.runner.config.mtp_head.model)
    draft_bytes = describe(next(tmp_path.rglob("draft.gguf")).parent).draft.memory_bytes
    layout = Layout(batch=128, requests=2, draft_bytes=draft_bytes)

    info = engine.rebuild(CacheTarget(kv_bytes=draft_bytes, context=1024, layout=layout))
    assert "no memory" in why_no_drafter(info)
    assert info.capabilities.kv_tokens >= 1024
    assert weights() is None

    pipeline.infos = [engine.rebuild(CacheTarget(kv_bytes=1 << 28, context=1024, layout=layout))]
    assert pipeline.infos[0].built.kv_bytes > draft_bytes
    pipeline.start()
    pipeline.run([PROMPT[:20]], 8, drafts=3)
    assert any(step.rows[0].num_samples == 4 for step in pipeline.steps if step.rows)


async def test_why_no_drafter_reports_a_drafter_that_failed_while_serving(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    pipeline = load(write_with_drafter("dflash", tmp_path))
    [engine], [info] = pipeline.engines, pipeline.infos
    healthy = engine.memory()
    engine.runner.config.mtp_head.draft = Mock(side_effect=MemoryError)
    pipeline.run([PROMPT[:20]], 5, drafts=3)

    reporter = Mock(report=Mock(fast_paths=info.fast_paths))
    resizer = KvCacheResizer(Mock(), reporter, Mock(), Mock())
    resizer.is_usage_stale = True
    # A step follows each report.
    reporter.update.side_effect = lambda **_: setattr(resizer, "is_usage_stale", True)
    replies = AsyncMock(side_effect=[healthy, engine.memory(), ExecutorDied("stopped")])
    await resizer.report_usage(Mock(memory=replies))
    before, after = (call.kwargs["fast_paths"] for call in reporter.update.call_args_list)
    reports = (Mock(capabilities=info.capabilities, fast_paths=paths) for paths in (before, after))
    assert [*map(pipeline_status.why_no_drafter, reports)] == ["", LOST_DRAFTER.reason]
