"""No setting makes transformers read a file outside the model's directory. No sandbox is up."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoTokenizer

from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.models import DEMO_DIRECTORY
from pxd.models.errors import ModelError

SECRET = "second-line-7731"
SETTINGS = "tokenizer_config.json"


@pytest.fixture
def model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    Path("secret").write_text(f"[UNK]\n{SECRET}\n")
    return Path(shutil.copytree(DEMO_DIRECTORY, tmp_path / "model"))


def change(path: Path, values: dict[str, Any]) -> None:
    path.write_text(json.dumps((json.loads(path.read_text()) if path.exists() else {}) | values))


@pytest.mark.parametrize(
    ("file", "values"),
    [
        (SETTINGS, {"vocab": "secret"}),
        ("special_tokens_map.json", {"vocab_file": "secret"}),
        ("tokenizer.json", {"model": {"type": "BPE", "vocab": "secret", "merges": []}}),
    ],
)
def test_load_refuses_a_vocab_path_outside_the_model_directory(
    model: Path, file: str, values: dict[str, Any]
) -> None:
    (model / SETTINGS).write_text('{"tokenizer_class": "BertTokenizer"}')
    if file != "tokenizer.json":
        (model / "tokenizer.json").rename(model / "vocab.bpe")
    change(model / file, values)
    assert SECRET in AutoTokenizer.from_pretrained(model).get_vocab()
    with pytest.raises(ModelError, match=f"{file} names a file in `.*vocab"):
        ChatTokenizer.load(model)


@pytest.mark.parametrize(
    ("file", "values", "message"),
    [
        (SETTINGS, {"merges": "secret"}, "`merges`"),
        (SETTINGS, {"gguf_file": "../a.gguf"}, "`gguf_file`"),
        (SETTINGS, {"init_inputs": ["secret"]}, "`init_inputs`"),
        (SETTINGS, {"fast_tokenizer_files": ["../tokenizer.1.json"]}, "`fast_tokenizer_files`"),
        (SETTINGS, {"sp_model_kwargs": {"model_file": "secret"}}, "`sp_model_kwargs.model_file`"),
        (SETTINGS, {"of_a_later_release": [{"a": "./secret"}]}, "`of_a_later_release.a`"),
        (SETTINGS, {"tokenizer_class": "AutoProcessorFast"}, "not a plain tokenizer"),
        ("config.json", {"tokenizer_class": "RagTokenizer"}, "not a plain tokenizer"),
        ("config.json", {"configuration_files": ["../config.1.json"]}, "`configuration_files`"),
    ],
)
def test_load_refuses_file_path_settings_and_non_plain_tokenizer_classes(
    model: Path, file: str, values: dict[str, Any], message: str
) -> None:
    change(model / file, values)
    with pytest.raises(ModelError, match=message):
        ChatTokenizer.load(model)


def test_load_ignores_leftover_file_paths_in_tokenizer_config(model: Path) -> None:
    keys = ("name_or_path", "tokenizer_file", "vocab_file", "special_tokens_map_file")
    change(model / SETTINGS, dict.fromkeys(keys, str(model.parent / "secret")))
    change(model / SETTINGS, {"init_inputs": [], "spm_file": None})
    assert ChatTokenizer.load(model).vocabulary == ChatTokenizer.load(DEMO_DIRECTORY).vocabulary
    # This class does not look for merges itself, so the setting would count.
    (model / "tokenizer.json").unlink()
    (model / "vocab.txt").write_text("[UNK]\nown\n")
    change(model / SETTINGS, {"tokenizer_class": "BertTokenizer", "merges_file": "secret"})
    assert "secret" not in map(str, ChatTokenizer.load(model)._tokenizer.init_kwargs.values())
