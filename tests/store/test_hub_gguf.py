"""Which of a repository's GGUF files a name means."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from pxd.cluster.model_names import normalize_model_name
from pxd.models.catalog import candidate_repositories, find_draft_file
from pxd.models.errors import NoSuchModel
from pxd.models.gguf.directory import DRAFT_FILE, MMPROJ
from pxd.store.importers.hub import import_hub
from tests.backends.llama_cpp import tiny
from tests.models.fake_hub import local_hub
from tests.models.gguf_files import HIDDEN, split_gguf, write_gguf


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in ("M-BF16", "M-UD-Q4_K_M", "M-UD-Q4_K_XL", "M-imatrix-IQ2_M"):
        write_gguf(tmp_path / f"{name}.gguf")
    split_gguf(write_gguf(tmp_path / "M-Q8_0/M-Q8_0.gguf"), 2)
    write_gguf(tmp_path / "A-Q8_0.gguf", architecture="dflash")
    projector = {"general.architecture": "clip", "clip.vision.projection_dim": HIDDEN}
    tiny.write_gguf(tmp_path / "vision-F16.gguf", projector, {"mm.0": (8, HIDDEN)})
    with local_hub({"a/b": tmp_path}, monkeypatch):
        yield


@pytest.mark.slow
@pytest.mark.usefixtures("repository")
@pytest.mark.parametrize(
    ("asked", "file"),
    [
        ("a/b", "M-UD-Q4_K_M"),
        ("hf.co/a/b:q4_k_xl", "M-UD-Q4_K_XL"),
        ("a/b:IQ2_M", "M-imatrix-IQ2_M"),
        ("a/b:Q8_0", "M-Q8_0-00001-of-00002"),
        ("https://huggingface.co/a/b/resolve/main/M-BF16.gguf?download=true", "M-BF16"),
        ("hf.co/a/b/blob/main/M-Q8_0/M-Q8_0-00002-of-00002.gguf", "M-Q8_0-00001-of-00002"),
    ],
)
def test_import_hub_resolves_tag_or_url_to_gguf_file_and_mmproj(asked: str, file: str) -> None:
    source, imported = import_hub(normalize_model_name(asked))
    first, *_, projector = imported.manifest.files
    assert Path(first.hub.path).stem == file
    assert (projector.name, projector.hub.path) == (MMPROJ, "vision-F16.gguf")
    assert import_hub(source)[1].manifest == imported.manifest


@pytest.mark.usefixtures("repository")
@pytest.mark.parametrize(
    ("tag", "problem"), [("F16", "is a vision encoder"), ("Q4", "has no GGUF model Q4")]
)
def test_tag_matching_no_model_raises_error_listing_quantizations(tag: str, problem: str) -> None:
    with pytest.raises(NoSuchModel, match=f"{problem}.*UD-Q4_K_M, UD-Q4_K_XL"):
        import_hub(f"a/b:{tag}")


def test_candidate_repositories_accepts_omitted_size_or_quant_suffix() -> None:
    assert candidate_repositories("smollm2") == candidate_repositories("smollm2:135m")
    assert candidate_repositories("qwen3") == ["qwen3"]
    for name in ("qwen3.6:35b-q8_0", "qwen3.6:35b-a3b-q8_0"):
        assert candidate_repositories(name) == ["unsloth/Qwen3.6-35B-A3B-MTP-GGUF:Q8_0"]


def test_the_next_pull_adds_the_catalogs_draft_file_unless_it_is_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "unsloth/Qwen3.8-Flash-Next-GGUF"
    draft_repository, _, path = find_draft_file(name).partition(":")
    write_gguf(tmp_path / "model/M-Q8_0.gguf")
    draft_file = write_gguf(tmp_path / "draft" / path, architecture="dflash")
    repositories = {name: tmp_path / "model", draft_repository: draft_file.parent}
    with local_hub({name: repositories[name]}, monkeypatch):
        source, old = import_hub(name)
    with local_hub(repositories, monkeypatch):
        _, new = import_hub(source, previous=old.manifest)
    assert new.manifest.hub_paths == old.manifest.hub_paths | {DRAFT_FILE: path}
    draft_file.write_bytes(draft_file.read_bytes()[:100])
    with local_hub(repositories, monkeypatch):
        assert import_hub(source)[1].manifest.revision == old.manifest.revision
