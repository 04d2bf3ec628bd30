"""Telling revisions of a model apart."""

from pathlib import Path

import pytest

from pxd.models.errors import ModelError
from pxd.models.hub.hugging_face import DEMO_DIRECTORY, find_cached_directory
from pxd.models.store.files_digest import digest_files
from tests.models.files import flip, model_shapes, write_model


def test_the_same_files_have_the_same_digest_wherever_they_are(tmp_path: Path) -> None:
    one, other = write_model(tmp_path / "one"), write_model(tmp_path / "other")
    files_digest = digest_files(one)
    assert len(files_digest) == 32
    assert files_digest == digest_files(other)
    assert len(digest_files(DEMO_DIRECTORY)) == 32
    assert digest_files(DEMO_DIRECTORY) != files_digest


def test_what_makes_another_revision(tmp_path: Path) -> None:
    before = digest_files(write_model(tmp_path / "a"))
    assert digest_files(write_model(tmp_path / "b", config={"rope_theta": 1.0})) != before
    assert digest_files(write_model(tmp_path / "c", model_shapes(tied=True))) != before
    (tmp_path / "a" / "tokenizer.json").write_text("{}")
    assert digest_files(tmp_path / "a") != before


def test_a_change_of_any_file_that_affects_the_output_is_seen(tmp_path: Path) -> None:
    directory = write_model(tmp_path)
    seen = {digest_files(directory)}
    for name in ("generation_config.json", "chat_template.jinja", "tokenizer.model", "vocab.json"):
        (directory / name).write_text("{}")
        seen.add(digest_files(directory))
    flip(directory / "model.safetensors", 1200)
    seen.add(digest_files(directory))
    assert len(seen) == 6


def test_a_hub_model_of_which_nothing_is_here(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from huggingface_hub import constants

    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    assert find_cached_directory("some/model") is None


def test_a_hub_model_in_the_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from huggingface_hub import constants

    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    home = tmp_path / "models--some--model"
    snapshot = write_model(home / "snapshots" / ("0" * 40))
    (home / "refs").mkdir()
    (home / "refs" / "main").write_text("0" * 40)
    assert find_cached_directory("some/model") == snapshot


def test_files_that_cannot_be_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: Path) -> bytes:
        raise PermissionError("no")

    directory = write_model(tmp_path)
    monkeypatch.setattr(Path, "read_bytes", refuse)
    with pytest.raises(ModelError, match=r"no$"):
        digest_files(directory)
