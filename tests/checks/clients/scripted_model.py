"""Writes a model with the shape, the template and the vocabulary of Qwen3.6-35B, and no weights."""

import copy
from pathlib import Path
from typing import Any
from unittest.mock import patch

from tokenizers import AddedToken

from pxd.chat.tokenization.gguf_tokenizer import _build_tokenizer
from pxd.models.formats.gguf import read_header
from scripts.packaging.llama_cpp_source import llama_cpp_source
from tests.checks.clients.day import CONTEXT
from tests.simulated_card import shapes

NUM_LAYERS = 40
TEMPLATE = Path(__file__).parents[2] / "support/vision_templates/qwen3_6.jinja"
NORMAL, CONTROL, USER_DEFINED = 1, 3, 4


def write_model(path: Path, tokenizer_file: Path) -> None:
    source: Any = read_header(llama_cpp_source() / "models/ggml-vocab-qwen35.gguf").metadata
    types = dict(
        zip(source["tokenizer.ggml.tokens"], source["tokenizer.ggml.token_type"], strict=True)
    )
    for marker in ("think", "tool_call", "tool_response"):
        types |= {f"<{marker}>": USER_DEFINED, f"</{marker}>": USER_DEFINED}

    def tokenizer_metadata(vocab_size: int, _template: str) -> dict[str, Any]:
        padded = types | {f"[{index}]": NORMAL for index in range(len(types), vocab_size)}
        values = {
            "model": "gpt2",
            "pre": "qwen35",
            "tokens": list(padded),
            "token_type": list(padded.values()),
            "merges": list(source["tokenizer.ggml.merges"]),
            "eos_token_id": list(types).index("<|im_end|>"),
            "add_bos_token": False,
        }
        added = {
            index: AddedToken(token, normalized=False)
            for index, token in enumerate(types)
            if types[token] in (CONTROL, USER_DEFINED)
        }
        _build_tokenizer("qwen35moe", values, added, "").backend_tokenizer.save(str(tokenizer_file))
        metadata = {f"tokenizer.ggml.{key}": value for key, value in values.items()}
        return metadata | {
            "general.sampling.top_k": 20,
            "tokenizer.chat_template": TEMPLATE.read_text(),
        }

    shape = copy.deepcopy(shapes.catalog_shape("qwen3.6:35b", real_size=True))
    assert shape is not None
    shape.settings["context_length"] = CONTEXT
    with patch.object(shapes, "tokenizer_metadata", tokenizer_metadata):
        shapes.write_sparse_gguf(shape, path)
