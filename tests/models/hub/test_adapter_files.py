from fnmatch import fnmatch
from pathlib import Path

import pytest

from pxd.models.errors import ModelError
from pxd.models.hub.adapter_files import find_adapter, list_adapter_files
from tests.models.adapters import write_peft

MATTERS = {"adapter_config.json", "adapter_model.safetensors", "tokenizer_config.json"}


def test_only_what_matters_comes_from_the_hub(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_peft(tmp_path / "there", {})
    for name in ("tokenizer_config.json", "model.safetensors", "optimizer.pt", "evil.py"):
        (tmp_path / "there" / name).touch()
    asked: list[str] = []

    def download(name: str, *, revision: str | None, allow_patterns: list[str], **_: object) -> str:
        asked.extend(allow_patterns)
        return str(tmp_path / name.partition("/")[2])

    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    found = find_adapter("acme/there")
    assert {path.name for path in list_adapter_files(found)} == MATTERS
    names = [path.name for path in found.iterdir()]
    # The weights come by a download that can resume.
    small = {name for name in names if any(fnmatch(name, one) for one in asked)}
    assert small == MATTERS - {"adapter_model.safetensors"}
    for odd in ("acme/elsewhere", str(tmp_path), "/nowhere"):
        with pytest.raises(ModelError, match="not an adapter"):
            find_adapter(odd)
