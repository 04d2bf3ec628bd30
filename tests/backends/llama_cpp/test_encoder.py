"""Encoders that llama.cpp's own converter wrote, against transformers on the originals."""

from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("llama_cpp")

from pxd.backends.llama_cpp import encoder
from pxd.chat.conversation import TextPair
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.executors.protocol import ModelRefused
from pxd.request_options import EncoderPass
from pxd.worker.backend import Backend
from tests.backends.llama_cpp.write_encoders import ENCODERS, FILES, QUERY, TEXTS
from tests.models.model_directory import make_model_directory
from tests.worker.encoder_runs import load, run


@pytest.mark.parametrize("name", [name for name in ENCODERS if name != "bert-reranker"])
def test_gguf_encoder_outputs_match_transformers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(encoder, "CALL_TOKENS", 32)  # so that texts take several calls
    directory = make_model_directory(FILES / f"{name}.gguf", tmp_path)
    assert not Backend("llama.cpp").describe(directory).splits
    texts = [TextPair(QUERY, text) if "reranker" in name else text for text in TEXTS]
    tokenizer, engine = ChatTokenizer.load(directory), load("llama.cpp", directory)
    tokens = [tokenizer.encode_input(text, 60, truncate=False).tokens for text in texts]
    vectors, expected = run(engine, EncoderPass(), tokens * 5), np.load(FILES / f"{name}.npy")
    np.testing.assert_allclose(vectors, np.tile(expected, (5, 1)), atol=0.01)


def test_a_reranker_that_has_lost_its_pooler_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ModelRefused, match="pooler"):
        Backend("llama.cpp").describe(make_model_directory(FILES / "bert-reranker.gguf", tmp_path))
