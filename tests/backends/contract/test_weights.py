"""Files whose tensors are not those of the model: every engine refuses them by name."""

import shutil
from pathlib import Path

import mlx.core as mx
import pytest

from pxd.executors.protocol import ExecutorError
from pxd.worker.backend import Backend
from tests.backends.contract.loading import Editor, edited_copy, load, needs_safetensors
from tests.support.tiny_models import make_tiny_model

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_tiny_model("qwen3", tmp_path_factory.mktemp("models") / "qwen3")


@pytest.fixture(autouse=True)
def _only_safetensors(kind: str) -> None:
    needs_safetensors(kind)


UP = "model.layers.1.mlp.up_proj.weight"


def renamed(old: str, new: str) -> Editor:
    return lambda weights: {new if name == old else name: w for name, w in weights.items()}


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        (
            renamed(UP, UP.replace("up_", "upper_")),
            r"lacks \S*up_proj.*has \S*upper_proj",
        ),
        (renamed("model.norm.weight", "model.last.weight"), r"model\.last\.weight"),
        (lambda weights: {**weights, UP + "_scale_inv": mx.ones(1)}, r"not use .*_scale_inv"),
        (lambda weights: {**weights, "lm_head.bias": mx.ones(288)}, r"lm_head\.bias"),
        pytest.param(
            lambda weights: {**weights, UP: weights[UP].T},
            r"wrong shape: model\.layers\.1\.mlp",
            id="wrong_shape",
        ),
    ],
)
def test_load_rejects_renamed_unused_or_misshapen_tensors(
    kind: str, model: Path, tmp_path: Path, edit: Editor, message: str
) -> None:
    path = edited_copy(model, tmp_path / "edited", edit)
    with pytest.raises(ExecutorError, match=message):
        load(kind, path)


def test_load_ignores_extra_inv_freq_mtp_and_vision_tensors(
    kind: str, model: Path, tmp_path: Path
) -> None:
    def more(weights: dict[str, mx.array]) -> dict[str, mx.array]:
        extra = (
            "model.layers.0.self_attn.rotary_emb.inv_freq",
            "model.layers.6.eh_proj.weight",
            "mtp.layers.0.fc.weight",
            "visual.blocks.0.weight",
        )
        return {**weights, **{name: mx.ones((2, 2)) for name in extra}}

    path = edited_copy(model, tmp_path / "more", more)
    Backend(kind).describe(path)
    load(kind, path, 0, 3)
    load(kind, path, 3, 6)


def test_missing_tied_embedding_fails_only_the_first_and_last_stage(
    kind: str, model: Path, tmp_path: Path
) -> None:
    path = edited_copy(
        model,
        tmp_path / "endless",
        lambda weights: {k: v for k, v in weights.items() if "embed_tokens" not in k},
    )
    load(kind, path, 2, 4)
    for start, end in ((0, 3), (3, 6)):
        with pytest.raises(ExecutorError, match=r"lacks .*model\.embed_tokens\.weight"):
            load(kind, path, start, end)


def test_load_rejects_a_tensor_of_the_wrong_shape(kind: str, model: Path, tmp_path: Path) -> None:
    def widen(weights: dict[str, mx.array]) -> dict[str, mx.array]:
        name = "model.layers.1.mlp.up_proj.weight"
        return {**weights, name: mx.concatenate([weights[name]] * 2)}

    path = edited_copy(model, tmp_path / "wide", widen)
    with pytest.raises(ExecutorError, match=r"wrong shape: model\.layers\.1\.mlp"):
        load(kind, path, 0, 3)


def test_load_rejects_a_truncated_safetensors_file(kind: str, model: Path, tmp_path: Path) -> None:
    shutil.copytree(model, tmp_path / "cut")
    file = tmp_path / "cut" / "model.safetensors"
    file.write_bytes(file.read_bytes()[:-100])
    with pytest.raises(ExecutorError, match="damaged or incomplete"):
        load(kind, tmp_path / "cut", 0, 3)
