"""The check that writes ARCHITECTURES.md. `scripts/check architectures sglang` runs all of it."""

import pytest

from pxd.backends.sglang.architectures import ARCHITECTURES
from pxd.models.families.record import SglangModel
from tests.sglang.architecture_table import HEADER, TABLE, find_architectures, main, read_rows


def test_table_has_a_row_for_each_of_sglangs_text_architectures() -> None:
    assert TABLE.read_text().startswith(HEADER)
    assert {*read_rows()} == {architecture.name for architecture in find_architectures()}


def test_check_fails_for_a_listed_model_that_loads_but_is_wrong(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """SGLang takes 16,384 for Ministral 3's scaling threshold, whatever config.json says."""
    entry = SglangModel("ministral3", "Ministral3ForCausalLM")
    monkeypatch.setitem(ARCHITECTURES, "ministral3", entry)
    assert main(["ministral3"]) == 1
    assert "it loads, but differs from transformers" in capsys.readouterr().out
