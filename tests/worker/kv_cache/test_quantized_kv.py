"""`--kv-bits 8`: the values stay near those of 16 bits, and take the bytes that are described."""

import json
import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.model_options import ModelVariant
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.worker.backend import Backend
from tests.backends.scheduled import Proposer, ScheduledPipeline

torch = pytest.importorskip("torch")

from pxd.backends.torch.quantized_kv import pack, unpack  # noqa: E402
from tests.support.torch_models import make_torch_model  # noqa: E402

pytestmark = pytest.mark.slow

KINDS, EIGHT = ["mlx", "torch"], ModelVariant(kv_bits=8)
TEXT = random.Random(1).choices(range(5, 90), k=110)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Its layers 2 and 5 keep KV, the others windows."""
    return make_torch_model("gemma3_text", tmp_path_factory.mktemp("kv") / "model", head_dim=32)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16"])
def test_pack_unpack_error_is_bounded_by_the_groups_quantization_step(dtype: str) -> None:
    sizes = torch.tensor([0, 0.01, 300]).repeat_interleave(32)
    floats = (torch.randn(5, 2, 96) * sizes).to(getattr(torch, dtype))
    errors = (unpack(pack(floats).transpose(0, 1)).transpose(0, 1) - floats).abs()
    steps = floats.abs().unflatten(-1, (3, 32)).amax(-1).repeat_interleave(32, -1) / 127
    assert (errors <= steps * (1.5 if dtype == "bfloat16" else 0.6)).all()
    floats[0, 0, 40] = torch.inf
    assert not unpack(pack(floats))[0, 0].isfinite().all()


@pytest.mark.parametrize("kind", KINDS)
def test_8_bit_kv_keeps_logprobs_across_hits_batches_drafts_and_offload(
    model: Path, kind: str, tmp_path: Path
) -> None:
    def load(**spec: Any) -> ScheduledPipeline:
        spec |= {"offload_bytes": 1 << 22, "offload_directory": str(tmp_path)}
        return ScheduledPipeline.load(model, (0, 2, 6), [kind], **spec)

    plain = load()
    plain.start()
    (wanted,) = plain.run([TEXT], 8)
    pipeline = load(variant=EIGHT)
    pipeline.start(lambda: Proposer(TEXT + wanted.tokens))
    (first,) = pipeline.run([TEXT], 8)
    assert first.tokens == wanted.tokens
    assert 1e-4 < np.abs(np.subtract(first.logprobs, wanted.logprobs)).max() < 0.05
    later = [*pipeline.run([TEXT], 8, drafts=3), *pipeline.run([TEXT, TEXT[:100]], 8)[:1]]
    pipeline.start()
    later += pipeline.run([TEXT], 8)
    assert [output.cached for output in (first, *later)] == [0, 106, 106, 106]
    for output in later:
        assert output.logprobs == pytest.approx(first.logprobs, abs=2e-3)

    described = Backend(kind).describe(model, EIGHT).kv_bytes_per_token
    # In float32, a head has one scale of 4 bytes, and on MLX a bias.
    size = 2 * 2 * (32 + {"mlx": 8, "torch": 4}[kind])
    assert described == (0, 0, size, 0, 0, size)
    last: Any = pipeline.engines[-1].runner
    assert last.kv_cache.block_format().nbytes == 2 * size * BLOCK_TOKENS


def test_mlx_8_bit_kv_matches_mlx_lm_quantized_kv_cache(model: Path) -> None:
    import mlx.core as mx
    from mlx_lm.models.cache import KVCache, QuantizedKVCache

    runner: Any = ScheduledPipeline.load(model, (0, 6), variant=EIGHT).engines[0].runner
    stage, tokens = runner.stage, mx.array([TEXT])
    theirs = [QuantizedKVCache(32) if type(one) is KVCache else one for one in stage.make_caches()]
    wanted = stage.model(tokens, cache=theirs)
    got, plain = (run(tokens, stage.make_caches()) for run in (stage.forward, stage.model))
    assert mx.abs(got - wanted).mean() < 0.1 * mx.abs(plain - wanted).mean()


def test_mlx_batches_no_more_than_it_has_memory_to_dequantise(model: Path) -> None:
    pipeline = ScheduledPipeline.load(model, (0, 6), variant=EIGHT)
    runner: Any = pipeline.engines[0].runner
    runner._scratch_bytes, batches, forward = 45 * 3 * 2 * 32 * 4, [], runner.stage.forward
    runner.stage.forward = lambda *args: batches.append(len(args[0])) or forward(*args)
    pipeline.start()
    first, *others = pipeline.run([TEXT[:20]] * 5, 3)
    assert max(batches) == 2
    assert all(other.tokens == first.tokens for other in others)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("reason", ["heads have 16 values", "only state, windows"])
def test_kv_bits_8_is_refused_for_small_head_dim_or_window_only_models(
    kind: str, reason: str, tmp_path: Path
) -> None:
    path = make_torch_model("llama", tmp_path)
    if "windows" in reason:
        config = json.loads((path / "config.json").read_text())
        config |= {"model_type": "mistral", "sliding_window": 8}
        (path / "config.json").write_text(json.dumps(config))
    with pytest.raises(ExecutorError, match=f"--kv-bits 8 is not possible: .*{reason}"):
        Backend(kind).describe(path, EIGHT)
    spec = LoadSpec(path=str(path), start=0, end=6, variant=EIGHT)
    with pytest.raises(ExecutorError, match=reason):
        Backend(kind).engine(lambda _: None).load(spec, lambda _: None)
