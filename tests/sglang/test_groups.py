"""Groups of SGLang's ranks against transformers. Gloo stands for NCCL."""

from pathlib import Path

import pytest

from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.executors.sglang.describe import describe
from pxd.executors.sglang.tensor_parallel import SglangAllReduce
from pxd.wire import CollectiveKind, Shard
from tests.executors.families import FAMILIES, LAYERS, Family
from tests.executors.family_matrix import TOLERANCE, difference, text
from tests.executors.scheduled import ScheduledPipeline
from tests.sglang.as_gpu import as_gpu
from tests.sglang.family_cases import KV_BYTES, OTHERS, make_reference
from tests.sglang.remote import opened, opened_group


@pytest.mark.parametrize(
    ("family", "collective"),
    [
        pytest.param(FAMILIES["Qwen3"], "nccl", id="Qwen3"),
        pytest.param(FAMILIES["Qwen3.5, 3.6 MoE"], "tls", id="Qwen3.5 MoE over TLS"),
        pytest.param(Family("qwen3", {"num_key_value_heads": 1}), "tls", id="one KV head"),
        pytest.param(FAMILIES["gpt-oss"], "nccl", id="gpt-oss"),
        pytest.param(OTHERS["deepseek_v3"], "nccl", id="DeepSeek"),
    ],
)
def test_a_group_answers_as_transformers(
    family: Family, collective: CollectiveKind, tmp_path: Path
) -> None:
    reference, prompts = make_reference(family, tmp_path / "model"), [text(0, 70), text(1, 5)]
    spec = LoadSpec(path=str(reference.path), start=0, end=LAYERS, kv_bytes=KV_BYTES)
    assert describe(reference.path).sharding.units % 2 == 0
    with opened_group(spec, collective, [as_gpu]) as (first, info):
        pipeline = ScheduledPipeline([first], [info])
        pipeline.start(prefill_chunk=40)
        for prompt, output in zip(prompts, pipeline.run(prompts, 3), strict=True):
            assert difference(reference, prompt, output) < TOLERANCE


def without_sums() -> None:
    SglangAllReduce.__call__ = lambda _, input_: input_


def test_a_group_that_adds_up_wrongly_does_not_form(tmp_path: Path) -> None:
    path = make_reference(FAMILIES["Qwen3"], tmp_path / "model").path
    spec = LoadSpec(path=str(path), start=0, end=3, kv_bytes=KV_BYTES)
    with (
        pytest.raises(ExecutorError, match="differ from those of transformers"),
        opened_group(spec, "tls", [without_sums]),
    ):
        pass


def test_unequal_shares_are_refused(tmp_path: Path) -> None:
    path = make_reference(FAMILIES["Qwen3"], tmp_path / "model").path
    spec = LoadSpec(path=str(path), start=0, end=3, shard=Shard(0, (2, 1)))
    with pytest.raises(ExecutorError, match="needs equal shares"), opened([spec]):
        pass
