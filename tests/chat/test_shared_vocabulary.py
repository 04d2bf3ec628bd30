"""Which models have the same tokens."""

import json
from pathlib import Path

import pytest

from pxd.chat.shared_vocabulary import shares_vocabulary
from pxd.models.errors import ModelError

WORDS = {"a": 0, "b": 1, "c": 2}


def write(directory: Path, vocabulary: object, added: dict[str, int], size: int = 8) -> Path:
    directory.mkdir()
    (directory / "config.json").write_text(json.dumps({"model_type": "x", "vocab_size": size}))
    tokens = [{"id": token, "content": text} for text, token in added.items()]
    content = {"model": {"vocab": vocabulary}, "added_tokens": tokens}
    (directory / "tokenizer.json").write_text(json.dumps(content))
    return directory


def test_the_same_ids_must_mean_the_same_text(tmp_path: Path) -> None:
    model = write(tmp_path / "model", WORDS, {"<end>": 3, "<think>": 4})
    same = write(tmp_path / "same", WORDS, {"<end>": 3})
    assert shares_vocabulary(model, same)
    assert not shares_vocabulary(same, model)
    assert not shares_vocabulary(model, write(tmp_path / "other", WORDS | {"b": 2, "c": 1}, {}))
    assert not shares_vocabulary(model, write(tmp_path / "end", WORDS, {"<stop>": 3}))
    pairs = [[text, -1.0] for text in WORDS]
    assert shares_vocabulary(model, write(tmp_path / "unigram", pairs, {"<end>": 3}))


def test_a_draft_that_may_say_more_ids_than_the_model_knows_is_refused(tmp_path: Path) -> None:
    model = write(tmp_path / "model", WORDS, {}, size=8)
    assert not shares_vocabulary(model, write(tmp_path / "padded", WORDS, {}, size=16))


def test_other_tokenizers_must_be_the_same_files(tmp_path: Path) -> None:
    models = []
    for name, data in (("one", b"x"), ("two", b"x"), ("three", b"y")):
        models.append(write(tmp_path / name, {}, {}))
        (models[-1] / "tokenizer.json").unlink()
        (models[-1] / "tokenizer.model").write_bytes(data)
    assert shares_vocabulary(models[0], models[1])
    assert not shares_vocabulary(models[0], models[2])


def test_a_tokenizer_without_a_vocabulary_is_refused(tmp_path: Path) -> None:
    good, bad = write(tmp_path / "good", WORDS, {}), write(tmp_path / "bad", None, {})
    with pytest.raises(ModelError, match="no vocabulary"):
        shares_vocabulary(good, bad)
