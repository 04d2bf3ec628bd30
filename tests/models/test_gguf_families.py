"""Converts files that llama.cpp's own converter wrote; see `write_gguf_families.py`."""

from collections.abc import Callable
from itertools import groupby
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
import pytest
from gguf import GGMLQuantizationType as Type
from gguf import GGUFReader, GGUFWriter, dequantize, quantize
from mlx_lm.models.cache import make_prompt_cache
from tokenizers import Tokenizer

from pxd.executors.mlx.loader import check_weights
from pxd.executors.mlx.vlm import has_vlm
from pxd.executors.model_files import read_files
from pxd.executors.protocol import LoadSpec
from pxd.models.convert.gguf_file import convert
from pxd.models.errors import ModelError
from pxd.wire import SamplingParams
from tests.executors.pipeline import Pipeline
from tests.models.gguf_files import write_gguf
from tests.models.write_gguf_families import FAMILIES, FILES, LAST, PROMPT


def logits_of(file: Path, directory: Path) -> np.ndarray:
    """Convert a file, and run it in float32. Returns ``(LAST, vocabulary)``."""
    assert list(convert(file, directory))[-1] == 1
    checkpoint = read_files(LoadSpec(path=str(directory), start=0, end=1))
    model = check_weights(directory, checkpoint)
    model.set_dtype(mx.float32)
    return np.array(model(mx.array([PROMPT]), cache=make_prompt_cache(model))[0, -LAST:])


@pytest.mark.parametrize("name", [n for n in FAMILIES if n != "glm-dsa-shared" or has_vlm()])
def test_the_copy_computes_what_transformers_does_with_the_original(
    tmp_path: Path, name: str
) -> None:
    found = logits_of(FILES / f"{name}.gguf", tmp_path / "copy")
    assert np.abs(found - np.load(FILES / f"{name}.npy")).max() < 1e-3


@pytest.mark.parametrize("name", ["qwen35moe", "gpt-oss", "gemma4-experts", "glm-dsa-shared"])
def test_pytorch_computes_the_same(tmp_path: Path, name: str) -> None:
    copy, expected = tmp_path / "copy", np.load(FILES / f"{name}.npy")[-1]
    list(convert(FILES / f"{name}.gguf", copy))
    weights = mx.load(str(copy / "model.safetensors"))
    weights = {k: v.astype(mx.float32) if v.dtype == mx.bfloat16 else v for k, v in weights.items()}
    mx.eval(weights)
    mx.save_safetensors(str(copy / "model.safetensors"), weights, {"format": "mlx"})
    config = copy / "config.json"
    config.write_text(config.read_text().replace("bfloat16", "float32"))
    pipeline = Pipeline.load(copy, 2, kinds=["torch"])
    [sample] = pipeline.step([(1, 0, PROMPT, 1)], {1: SamplingParams(temperature=0, logprobs=10)})
    tokens, found = zip(*sample.logprobs.top, strict=True)
    assert np.allclose(found, expected[[*tokens]] - np.logaddexp.reduce(expected), atol=1e-3)


def rewrite(file: Path, target: Path, change: Callable[[GGUFWriter], Any]) -> Path:
    reader = GGUFReader(file)
    writer = GGUFWriter(target, reader.fields["general.architecture"].contents())
    for key, field in reader.fields.items():
        if not key.startswith("GGUF.") and key != "general.architecture":
            writer.add_key_value(key, field.contents(), *field.types)
    for tensor in reader.tensors:
        writer.add_tensor(tensor.name, tensor.data, raw_dtype=tensor.tensor_type)
    change(writer)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return target


@pytest.mark.parametrize("kind", [Type.Q8_0, Type.MXFP4], ids=lambda kind: kind.name)
def test_quantised_heads_are_reordered_like_plain_ones(tmp_path: Path, kind: Type) -> None:
    def logits(*, packed: bool) -> np.ndarray:
        def change(writer: GGUFWriter) -> None:
            for tensor in GGUFReader(FILES / "qwen35.gguf").tensors:
                if tensor.name.endswith(("ssm_out.weight", "attn_qkv_gate.weight")):
                    blocks = quantize(dequantize(tensor.data, tensor.tensor_type), kind)
                    data, stored = (blocks, kind) if packed else (dequantize(blocks, kind), None)
                    del writer.tensors[0][tensor.name]
                    writer.add_tensor(tensor.name, data, raw_dtype=stored)

        file = rewrite(FILES / "qwen35.gguf", tmp_path / f"{packed}.gguf", change)
        return logits_of(file, tmp_path / f"{packed}")

    # The plain weights are rounded to bfloat16.
    assert np.abs(logits(packed=True) - logits(packed=False)).max() < 0.2
    assert any(key.endswith("scales") for key in mx.load(str(tmp_path / "True/model.safetensors")))


@pytest.mark.parametrize(
    ("pre", "words"),
    [
        ("qwen35", ["I", "'M", " caf\xe9", " ", "1", "2", "3", "4", "東京a", ".b"]),
        ("glm4", ["I", "'M", " cafe", "\u0301", " ", "123", "4", "東京a", ".b"]),
        ("deepseek-v3", ["I", "'M", " cafe\u0301", " ", "123", "4", "東京", "a", ".b"]),
    ],
)
def test_text_is_cut_into_the_words_of_the_family(
    tmp_path: Path, pre: str, words: list[str]
) -> None:
    write_gguf(tmp_path / "a.gguf", pre=pre)
    list(convert(tmp_path / "a.gguf", tmp_path / "a"))
    tokenizer = Tokenizer.from_file(str(tmp_path / "a/tokenizer.json"))
    found = tokenizer.encode("I'M cafe\u0301 1234東京a.b")
    groups = groupby(zip(found.word_ids, found.ids, strict=True), key=lambda pair: pair[0])
    assert [tokenizer.decode([token for _, token in group]) for _, group in groups] == words


def _as_early_glm_5_2(writer: GGUFWriter) -> None:
    del writer.kv_data[0]["glm-dsa.attention.indexer.types"]
    writer.add_context_length(1 << 20)


_ONES = np.ones(4, np.float32)


@pytest.mark.parametrize(
    ("name", "change", "named"),
    [
        ("qwen35", lambda w: w.add_uint32("prism.hadamard.version", 1), "hadamard"),
        ("qwen35", lambda w: w.add_uint32("qwen35.nextn_predict_layers", 3), "number of layers"),
        ("qwen35", lambda w: w.add_uint32("qwen35.full_attention_interval", 1), "recurrent"),
        ("qwen35", lambda w: w.add_uint32("qwen35.ssm.state_size", 4), "does not fit"),
        ("qwen35moe", lambda w: w.add_tensor("blk.0.ffn_up_exps.scale", _ONES), "exps.scale"),
        ("qwen35moe", lambda w: w.kv_data[0].pop("qwen35moe.ssm.group_count"), "group_count"),
        ("gpt-oss", lambda w: w.add_rope_scaling_attn_factors(2.0), "attn_factor"),
        ("gemma4-experts", lambda w: w.add_causal_attention(False), "causal"),
        ("gemma4-shared", lambda w: w.add_feed_forward_length([16, 32, 32, 32]), "differ"),
        ("glm-dsa", _as_early_glm_5_2, "share an indexer"),
        ("deepseek2", lambda w: w.add_uint32("deepseek2.expert_gating_func", 1), "gating_func"),
    ],
)
def test_what_would_change_the_result_is_refused_by_name(
    tmp_path: Path, name: str, change: Callable[[GGUFWriter], Any], named: str
) -> None:
    file = rewrite(FILES / f"{name}.gguf", tmp_path / "a.gguf", change)
    with pytest.raises(ModelError, match=named):
        list(convert(file, tmp_path / "copy"))
