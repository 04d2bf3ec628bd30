"""What keeps a model from being chatted with is found before it is served."""

import json
from pathlib import Path

import pytest

from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.models.errors import ModelError
from tests.models.files import write_model
from tests.models.lfs_pointer import POINTER
from tests.support.tiny_models import save_tokenizer


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    path = write_model(tmp_path / "model")
    save_tokenizer(path)
    return path


def test_probes_returns_distinct_tokenized_sentences_and_chats(directory: Path) -> None:
    probes = ChatTokenizer.load(directory).probes()
    letters = sorted(set(probes.sentences[3].before))
    assert len(letters) == len(set("Once upon a tim"))
    assert len({probe.before for probe in (*probes.sentences, *probes.answers)}) == 12


def test_probes_refuses_a_tokenizer_that_drops_characters(directory: Path) -> None:
    path = directory / "tokenizer.json"
    tokenizer = json.loads(path.read_text())
    del tokenizer["model"]["vocab"]["h"]
    path.write_text(json.dumps(tokenizer))
    with pytest.raises(ModelError, match="tokenizer changes texts"):
        ChatTokenizer.load(directory).probes()


@pytest.mark.parametrize("name", ["tokenizer.json", "tokenizer_config.json", "chat_template.jinja"])
def test_tokenizer_load_refuses_a_git_lfs_pointer_file(directory: Path, name: str) -> None:
    (directory / name).write_text(POINTER)
    with pytest.raises(ModelError, match=f"{name} is a git-lfs pointer"):
        ChatTokenizer.load(directory)
