"""SGLang stages on a CPU, in float32, against transformers' own code for the whole model.

What every backend must do is in `tests/backends/contract/`. Nothing here is about CUDA.
"""

import random
from pathlib import Path

from pxd.request_options import SamplingParams
from pxd.scheduler.requests import EngineRequest
from tests.sglang.remote import RemoteEngine
from tests.sglang.stages import LAYERS, Reference, pipeline
from tests.support.tiny_models import VOCABULARY
from tests.support.torch_models import make_torch_model

GREEDY = SamplingParams(temperature=0)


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


def test_a_pipeline_may_mix_executors(tmp_path: Path) -> None:
    path = make_torch_model("qwen3_moe", tmp_path / "qwen3_moe")
    requests = requests_of(random.Random(5), 4)
    reference = Reference(path)
    wanted = {r.request_id: reference.answer(r.tokens, r.max_new) for r in requests}
    with pipeline(path, (2, 4), ["sglang", "torch", "sglang"]) as stages:
        assert stages.serve(requests, prefill_chunk=50) == wanted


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
