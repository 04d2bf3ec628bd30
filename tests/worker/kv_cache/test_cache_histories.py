"""Hits at any token on real engines, whole and split; see `tests/backends/histories.py`."""

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from pxd.model_options import ModelVariant
from pxd.planning.model import Layout
from tests.backends.histories import History
from tests.backends.scheduled import ScheduledPipeline
from tests.support.markers import extended_except
from tests.support.tiny_configs import CONFIGS
from tests.support.tiny_models import make_in_process

pytestmark = pytest.mark.slow

# Each is a family, its engines by turns, the bounds of its stages, and the bits of its KV. In three
# stages of six layers, one has only state, or only KV.
USUAL_SETUPS = [
    "llama llama.cpp 0-4-8 16",
    "qwen35 llama.cpp 0-4-8 8",
    "gpt-oss llama.cpp 0-8 16",
    "gpt_oss mlx 0-1-2-6 16",
]
OTHER_SETUPS = [
    "llama llama.cpp 0-8 8",
    "qwen35 llama.cpp 0-8 16",
    "qwen3next llama.cpp 0-4-8 16",
    "gpt-oss llama.cpp 0-4-8 8",
    "deepseek4 llama.cpp 0-8 16",
    "llama mlx 0-3-6 16",
    "llama mlx 0-6 8",
    "qwen3_5 mlx 0-6 16",
    "qwen3_5 mlx 0-3-6 8",
    "llama torch 0-3-6 16",
    "gpt_oss torch 0-1-2-6 16",
    "qwen3_5 torch+mlx 0-1-2-6 16",
]
TOLERANCE_BY_KV_BITS = {16: 5e-3, 8: 3e-2}


def make_gguf(family: str, layers: int, root: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """In float32 rounding is small. Recurrent layers forget slowly, so that a wrong state shows."""
    pytest.importorskip("llama_cpp")
    from tests.backends.llama_cpp import tiny
    from tests.models.gguf_files import directory_of

    def write_float32(write: Callable, path: Path, metadata: dict, arrays: dict) -> object:
        for name, array in arrays.items():
            if array.dtype.kind == "f":
                arrays[name] = array.astype(np.float32) * (0.05 if name.endswith("ssm_a") else 1)
        return write(path, metadata, arrays)

    monkeypatch.setattr(tiny, "write_file", partial(write_float32, tiny.write_file))
    # With all experts in use, rounding cannot change which ones a token gets.
    settings = {"expert_used_count": tiny.EXPERTS} if family in ("gpt-oss", "qwen3next") else {}
    return directory_of(tiny.tiny_gguf(family, layers, root, settings), root)


@pytest.mark.parametrize("seed", extended_except(range(3), 0))
@pytest.mark.parametrize("setup", extended_except(USUAL_SETUPS + OTHER_SETUPS, *USUAL_SETUPS))
def test_random_histories_with_mid_block_prefix_hits_match_uncached_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setup: str, seed: int
) -> None:
    family, engines, cuts, kv_bits = setup.split()
    bounds = [int(cut) for cut in cuts.split("-")]
    spec: dict = {"variant": ModelVariant(kv_bits=int(kv_bits))}
    if engines == "llama.cpp":
        path = make_gguf(family, bounds[-1], tmp_path / "model", monkeypatch)
        layout = Layout(batch=512, requests=3, snapshots=3)
        spec |= {"context": 2048, "kv_bytes": 1 << 28, "layout": layout}
    elif engines == "mlx":
        config = deepcopy(CONFIGS[family])
        config.get("text_config", config)["head_dim"] = 32  # the least for 8 bits
        path = make_in_process(family, tmp_path / "model", config=config)
    else:
        pytest.importorskip("torch")
        from tests.support.torch_models import make_torch_model

        path = make_torch_model(family, tmp_path / "model")
    load = partial(ScheduledPipeline.load, path, bounds, engines.split("+"), **spec)
    plain = load()
    plain.start(prefix_cache=False)
    history = History(
        load(offload_bytes=1 << 28, offload_directory=str(tmp_path / "kv")),
        lambda prompt, count: plain.run([prompt], count)[0],
        seed,
        TOLERANCE_BY_KV_BITS[int(kv_bits)],
    )
    history.run(num_sessions=3)
