"""Models that cannot be served: one clear error each, that says what to do."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from pxd.backends.mlx.describe import describe
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.models.errors import ModelError
from pxd.worker.backend import Backend
from tests.support.tiny_models import make_tiny_model

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def sound(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_tiny_model("qwen3", tmp_path_factory.mktemp("sound") / "model", shards=3)


@pytest.fixture
def directory(sound: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(sound, tmp_path / "model"))


def change_config(directory: Path, **changes: Any) -> None:
    path = directory / "config.json"
    config = {**json.loads(path.read_text()), **changes}
    path.write_text(json.dumps({k: v for k, v in config.items() if v is not None}))


def first_shard(directory: Path) -> Path:
    return directory / "model-00001-of-00003.safetensors"


def truncate(directory: Path) -> None:
    path = first_shard(directory)
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])


def load(directory: Path, start: int = 0, end: int = 3) -> None:
    spec = LoadSpec(path=str(directory), start=start, end=end, kv_bytes=1 << 26)
    Backend("mlx").engine().load(spec, lambda _: None)


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (
            lambda directory: change_config(directory, model_type="gpt17"),
            r"cannot run gpt17 models.*another model",
        ),
        (
            lambda directory: change_config(directory, num_hidden_layers=None),
            r"config\.json lacks num_hidden_layers.*get a complete",
        ),
        (
            lambda directory: change_config(directory, num_hidden_layers=-1),
            r"num_hidden_layers = -1, which is invalid",
        ),
        (truncate, r"model-00001-of-00003\.safetensors is damaged or incomplete.*download it"),
        (
            lambda directory: (directory / "config.json").unlink(),
            r"has no config\.json",
        ),
    ],
)
def test_describe_and_load_explain_a_bad_config_or_truncated_shard(
    directory: Path, spoil: Callable[[Path], object], message: str
) -> None:
    spoil(directory)
    for attempt in (describe, load):
        with pytest.raises(ExecutorError, match=message):
            attempt(directory)


@pytest.mark.parametrize(
    ("spoil", "message"),
    [
        (lambda directory: (directory / "tokenizer.json").unlink(), "has no tokenizer; copy"),
        (
            lambda directory: (directory / "tokenizer.json").write_text('{"version":'),
            "cannot be loaded; pull it again",
        ),
    ],
)
def test_missing_or_corrupt_tokenizer_raises_model_error_with_a_remedy(
    directory: Path, spoil: Callable[[Path], object], message: str
) -> None:
    spoil(directory)
    with pytest.raises(ModelError, match=message):
        ChatTokenizer.load(directory)
