"""Which models pxd splits on SGLang. SGLang need not be installed to tell that."""

import json
import re
from pathlib import Path

import pytest

pytest.importorskip("torch")

from pxd.backends import sglang
from pxd.backends.sglang import describe as describe_module
from pxd.backends.sglang.architectures import ARCHITECTURES, CPU_ENGINE_ENV
from pxd.backends.sglang.required_release import VERSION
from pxd.executors.protocol import ModelRefused
from pxd.models.config import read_json
from pxd.worker.backend import Backend
from tests.backends.families import LAYERS, Family, Reference
from tests.sglang.tiny_architectures import get_tiny_models

PARALLAX_MODEL_TYPES = (
    *("qwen2", "qwen3", "qwen3_moe", "qwen3_next", "llama", "gpt_oss", "glm4_moe", "minimax_m2"),
    *("kimi_k2", "deepseek_v2", "deepseek_v3"),
)
"""Those of the models that Parallax 0.1.2 lists."""


@pytest.fixture
def installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(describe_module, "check_version", lambda: None)
    monkeypatch.setenv(CPU_ENGINE_ENV, "1")  # Tiny models are in float32.


def test_table_shows_that_each_listed_architecture_has_passed_its_check() -> None:
    table = Path(sglang.__file__).with_name("ARCHITECTURES.md").read_text()
    passed = dict(re.findall(r"^\| (\w+) \| (\w+) \| \*\*yes", table, re.MULTILINE))
    listed = {entry.name: model_type for model_type, entry in ARCHITECTURES.items()}
    assert passed == listed, "run scripts/check architectures sglang"
    assert f"SGLang {VERSION}\n" in table, "run scripts/check architectures sglang"


@pytest.mark.slow
@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize("model_type", PARALLAX_MODEL_TYPES)
def test_each_model_of_parallax_is_split_on_mlx_and_sglang(model_type: str, tmp_path: Path) -> None:
    # Kimi K2 is DeepSeek V3 under another name, which transformers cannot build.
    family = get_tiny_models(model_type.replace("kimi_k2", "deepseek_v3"))[0]
    for kind in ("mlx", "sglang"):
        path = Reference(family, tmp_path / kind, kind).path
        config = read_json(path / "config.json") | {"model_type": model_type}
        (path / "config.json").write_text(json.dumps(config))
        describe = describe_module.describe if kind == "sglang" else Backend(kind).describe
        description = describe(path)
        assert not description.unsupported, kind
        assert description.splits == tuple(range(1, LAYERS)), kind


@pytest.mark.slow
@pytest.mark.usefixtures("installed")
def test_small_gemma_4_is_refused(tmp_path: Path) -> None:
    path = Reference(Family("gemma4_text"), tmp_path, "sglang").path
    with pytest.raises(ModelRefused, match="cannot share KV or have embeddings of their own"):
        describe_module.describe(path)
