"""Engines build room for the requests of `--parallel`, and run so many at once."""

from pathlib import Path

import pytest

from pxd.planning.model import Layout
from tests.backends.contract.loading import load
from tests.backends.scheduled import ScheduledPipeline
from tests.models.gguf_files import directory_of

pytestmark = [pytest.mark.slow, pytest.mark.extended]

COUNT = 40
PROMPTS = [[5 + index, 6, 7] for index in range(COUNT)]


def check_runs_all(pipeline: ScheduledPipeline) -> None:
    assert pipeline.infos[0].capabilities.max_requests == COUNT
    pipeline.start()
    assert [len(output.tokens) for output in pipeline.run(PROMPTS, 2)] == [2] * COUNT


@pytest.mark.parametrize("family", ["qwen35moe", "deepseek4"])
def test_llama_cpp_honors_min_requests_despite_a_small_kv_budget(
    tmp_path: Path, family: str
) -> None:
    pytest.importorskip("llama_cpp")
    from tests.backends.llama_cpp.tiny import tiny_gguf

    path = directory_of(tiny_gguf(family, 6, tmp_path / "model"), tmp_path)
    layout = Layout(512, COUNT, min_requests=COUNT)
    options = {"context": 4096, "kv_bytes": 1 << 20, "layout": layout}
    check_runs_all(ScheduledPipeline.load(path, (0, 6), ["llama.cpp"], **options))


@pytest.mark.parametrize("kind", ["mlx", "torch"])
def test_hybrid_model_gets_state_slots_for_min_requests(tmp_path: Path, kind: str) -> None:
    pytest.importorskip("torch")
    from tests.support.torch_models import make_torch_model

    path = make_torch_model("qwen3_5", tmp_path / "model")
    cache = load(kind, path).runner.kv_cache.spec
    kv_bytes = 2 * COUNT * (cache.sizes.request_bytes + cache.sizes.block_bytes)
    options = {"kv_bytes": kv_bytes, "layout": Layout(min_requests=COUNT)}
    check_runs_all(ScheduledPipeline.load(path, (0, 6), [kind], **options))
