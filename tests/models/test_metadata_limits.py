"""Metadata that would cost the daemon too much is refused before it is decoded or used."""

from pathlib import Path
from typing import Any

import pytest

from pxd.models.config import ModelConfig, read_json
from pxd.models.errors import ModelError
from pxd.models.formats import gguf, safetensors
from pxd.models.gguf.special_tokens import read_special_tokens


def test_json_with_too_many_values_is_refused(tmp_path: Path) -> None:
    data = b'{"x": [' + b"[]," * 400_000 + b"1]}"
    path = tmp_path / "file"
    path.write_bytes(data)
    with pytest.raises(ModelError, match="far more entries"):
        read_json(path)
    path.write_bytes(len(data).to_bytes(8, "little") + data)
    with pytest.raises(ModelError, match="far more entries"):
        safetensors.read_header(path)


def test_only_the_vocabulary_may_be_a_large_gguf_value() -> None:
    values = [0] * 100_000
    metadata = gguf.encode_metadata({"split.count": values, "tokenizer.ggml.token_type": values})
    assert metadata["tokenizer.ggml.token_type"] == values
    with pytest.raises(ModelError, match="has over"):
        metadata["split.count"]


def test_huge_token_is_refused() -> None:
    header = gguf.GgufHeader(gguf.encode_metadata({"tokenizer.ggml.tokens": ["a" * 5000]}), {})
    with pytest.raises(ModelError, match="a token of more than"):
        read_special_tokens(header, "")


@pytest.mark.parametrize("stops", [["a"] * 65, "a" * 1025], ids=["many", "long"])
def test_stop_strings_of_a_model_have_the_limits_of_a_request(stops: Any) -> None:
    with pytest.raises(ModelError, match="stop_strings"):
        _ = ModelConfig({}, {"stop_strings": stops}).defaults
