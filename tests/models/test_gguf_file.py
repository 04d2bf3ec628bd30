import io
import json
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
import pytest
from gguf import GGMLQuantizationType as Type
from gguf import GGUFWriter, PoolingType
from mlx_lm.utils import load_model
from sentencepiece import SentencePieceProcessor, SentencePieceTrainer
from tokenizers import Tokenizer

from pxd.models.config import ModelConfig
from pxd.models.convert.gguf_file import convert
from pxd.models.errors import ModelError
from pxd.models.pooling import read_embedding
from pxd.models.template_files import read_templates
from pxd.serving.models.capabilities import read_capabilities
from tests.models.gguf_files import TOKENS, write_gguf, write_random

BITS = {
    Type.F16: 0, Type.Q4_0: 4, Type.Q4_1: 4, Type.Q4_K: 4, Type.Q5_0: 5, Type.Q5_1: 5,
    Type.Q5_K: 5, Type.Q6_K: 8, Type.Q8_0: 8,
}  # fmt: skip


@pytest.mark.parametrize("kind", BITS, ids=lambda kind: kind.name)
def test_all_weights_keep_their_values(
    tmp_path: Path, kind: Type, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pxd.models.convert.copy_tasks.SLICE", 20_000)
    expected = write_gguf(tmp_path / "a.gguf", kind)
    assert list(convert(tmp_path / "a.gguf", tmp_path / "a", lambda *_: 3))[-1] == 1
    stored = mx.load(str(tmp_path / "a/model.safetensors"))
    config = json.loads((tmp_path / "a/config.json").read_text())
    assert config.get("quantization", {}).get("bits", 0) == BITS[kind]
    for name, weights in expected.items():
        found = stored.pop(name)
        if scales := f"{name.removesuffix('.weight')}.scales" in stored:
            parts = [stored.pop(name.replace("weight", part)) for part in ("scales", "biases")]
            parts = [part.astype(mx.float32) for part in parts]
            found = mx.dequantize(found, *parts, group_size=32, bits=BITS[kind])
        # A scale in bfloat16 is off by one part in 512 at most, and so is a bias.
        room = np.abs(weights).max() / 128 if scales else 0
        assert np.abs(np.array(found.astype(mx.float32)) - weights).max() <= room
    assert not stored


@pytest.mark.parametrize(
    ("architecture", "likeliest"),
    [
        ("phi3", {193: -3.009, 107: -3.391, 39: -3.466, 188: -3.565, 187: -4.049, 228: -4.088}),
        ("gemma3", {18: -0.567, 51: -3.894, 26: -4.037, 34: -4.181, 226: -4.274, 223: -4.496}),
    ],
)
def test_the_likeliest_tokens_are_those_of_llama_cpp(
    tmp_path: Path, architecture: str, likeliest: dict[int, float]
) -> None:
    """`likeliest` is what its release 9222 returns for the same tokens, with `n_probs`."""
    write_random(tmp_path / "a.gguf", architecture)
    list(convert(tmp_path / "a.gguf", tmp_path / "a"))
    model, _ = load_model(tmp_path / "a")
    model.set_dtype(mx.float32)
    logits = model(mx.array([[(1 + 7 * place) % 256 for place in range(40)]]))[0, -1]
    found = np.array(logits - mx.logsumexp(logits))
    assert [*np.argsort(-found)[: len(likeliest)]] == [*likeliest]
    assert np.allclose(found[[*likeliest]], [*likeliest.values()], atol=0.02)


def test_all_parts_of_a_model_are_read(tmp_path: Path) -> None:
    """The second file has one tensor, as llama-gguf-split writes them."""
    name, whole = "blk.0.attn_norm.weight", {}

    def change(writer: GGUFWriter, rest: bool = False) -> None:
        writer.add_uint16("split.count", 2)
        for key in list(writer.tensors[0]):
            if (key == name) == (not rest):
                whole[key] = writer.tensors[0].pop(key)

    first = tmp_path / "a-00001-of-00002.gguf"
    expected = write_gguf(first, change=change)
    with pytest.raises(FileNotFoundError):
        list(convert(first, tmp_path / "a"))
    write_gguf(tmp_path / "a-00002-of-00002.gguf", change=lambda writer: change(writer, rest=True))
    list(convert(first, tmp_path / "a"))
    stored = mx.load(str(tmp_path / "a/model.safetensors"))
    assert stored.keys() == expected.keys()
    with pytest.raises(ModelError, match="not the first"):
        list(convert(tmp_path / "a-00002-of-00002.gguf", tmp_path / "b"))


@pytest.mark.parametrize(
    ("texts", "ending"),
    [
        (("<end_of_turn>", "<|file_sep|>", "<b>"), (0, 1)),
        (("<|return|>", "<|call|>", "<|end|>"), (0, 1)),
        (("<b>", "</s>", "<|end|>"), (2,)),
    ],
)
def test_ordinary_tokens_end_generation_if_llama_cpp_knows_them(
    tmp_path: Path, texts: tuple[str, ...], ending: tuple[int, ...]
) -> None:
    def change(writer: GGUFWriter) -> None:
        del writer.kv_data[0]["tokenizer.ggml.tokens"]
        writer.add_token_list([*texts, *TOKENS[3:]])
        writer.add_eot_token_id(9)

    write_gguf(tmp_path / "a.gguf", change=change)
    list(convert(tmp_path / "a.gguf", tmp_path / "a"))
    assert ModelConfig.read(tmp_path / "a").eos == (len(TOKENS) - 1, 9, *ending)
    tokenizer = Tokenizer.from_file(str(tmp_path / "a/tokenizer.json"))
    assert [tokenizer.encode(texts[token]).ids for token in ending] == [[t] for t in ending]


def test_sampling_settings_and_named_templates_are_kept(tmp_path: Path) -> None:
    def change(writer: GGUFWriter) -> None:
        writer.add_sampling_temp(0.5)
        writer.add_sampling_penalty_repeat(1.25)
        writer.add_sampling_xtc_probability(0.5)
        writer.add_array("tokenizer.ggml.suppress_tokens", [5])
        writer.add_chat_template([{"name": "tool_use", "template": "tools"}])

    write_gguf(tmp_path / "a.gguf", change=change)
    list(convert(tmp_path / "a.gguf", tmp_path / "a"))
    config = ModelConfig.read(tmp_path / "a")
    assert (config.sampling, config.penalties) == ((0.5, 0.95, 40, 0.05), (1.25, 64))
    assert config.left_out == ("suppress_tokens", "xtc_probability")
    assert read_templates(tmp_path / "a").keys() == {"default", "tool_use"}


def test_text_is_cut_as_the_model_learned_it(tmp_path: Path) -> None:
    write_gguf(tmp_path / "a.gguf")
    list(convert(tmp_path / "a.gguf", tmp_path / "a"))
    tokenizer = Tokenizer.from_file(str(tmp_path / "a/tokenizer.json"))
    tokens = tokenizer.encode("he is 42<|im_end|>").tokens
    assert tokens == ["he", "Ġ", "i", "s", "Ġ", "4", "2", "<|im_end|>"]


@pytest.mark.parametrize("architecture", ["llama", "gemma3"])
def test_sentencepiece_cuts_alike(tmp_path: Path, architecture: str) -> None:
    written = io.BytesIO()
    # Words that are special tokens here are not cut.
    lines = Path(__file__).read_text().splitlines()
    lines = [line for line in lines if "_piece" not in line and "</s>" not in line]
    spaced = architecture == "llama"
    special: dict[str, Any] = {
        "pad_id": 0, "eos_id": 1, "bos_id": 2, "unk_id": 3, "eos_piece": "<eos>",
        "bos_piece": "<bos>", "control_symbols": ["<mask>"],
    }  # fmt: skip
    SentencePieceTrainer.train(
        sentence_iterator=iter(lines), model_writer=written, vocab_size=500, model_type="bpe",
        byte_fallback=True, normalization_rule_name="identity", remove_extra_whitespaces=False,
        minloglevel=2, num_threads=1, add_dummy_prefix=spaced,
        **({} if spaced else special),
    )  # fmt: skip
    original = SentencePieceProcessor(model_proto=written.getvalue())
    numbers = range(original.vocab_size())
    kinds = [
        2 if original.is_unknown(i) else 3 if original.is_control(i) else 6 * original.is_byte(i)
        for i in numbers
    ]

    def change(writer: GGUFWriter) -> None:
        values = writer.kv_data[0]
        for key in [key for key in values if key.startswith("tokenizer.")]:
            del values[key]
        writer.add_tokenizer_model("llama")
        writer.add_token_list([original.id_to_piece(i) for i in numbers])
        writer.add_token_scores([original.get_score(i) for i in numbers])
        writer.add_token_types([kind or 1 for kind in kinds])
        writer.add_bos_token_id(original.bos_id())
        writer.add_add_space_prefix(spaced)

    if spaced:
        write_gguf(tmp_path / "a.gguf", change=change)
    else:
        write_random(tmp_path / "a.gguf", architecture, change)
    list(convert(tmp_path / "a.gguf", tmp_path / "a"))
    tokenizer = Tokenizer.from_file(str(tmp_path / "a/tokenizer.json"))
    for text in (*lines, "two  spaces\n\tand 12 東京 🎉", "ends "):
        assert tokenizer.encode(text).ids == [original.bos_id(), *original.encode(text)]


@pytest.mark.parametrize(
    ("change", "pre", "named"),
    [
        (lambda w: w.add_tensor("blk.0.attn_q.bias", np.ones(256, np.float32)), "smollm", "q.bias"),
        (lambda w: w.tensors[0].pop("blk.0.ffn_up.weight"), "smollm", "ffn_up"),
        (lambda w: w.add_logit_scale(2.0), "smollm", "logit_scale"),
        (lambda w: w.add_rope_scaling_type(_Odd), "smollm", "longrope"),
        (lambda w: w.add_tensor("rope_freqs.weight", np.ones(32, np.float32) * 3), "smollm", "rot"),
        (lambda w: None, "poro-chat", "poro-chat"),
    ],
)
def test_what_is_not_understood_is_named(tmp_path: Path, change, pre: str, named: str) -> None:
    write_gguf(tmp_path / "a.gguf", change=change, pre=pre)
    with pytest.raises(ModelError, match=named):
        list(convert(tmp_path / "a.gguf", tmp_path / "a"))


class _Odd:
    value = "longrope"


def test_a_decoder_for_embeddings_keeps_its_pooling_and_its_last_token(tmp_path: Path) -> None:
    def converted(pooling: PoolingType) -> Path:
        def change(writer: GGUFWriter) -> None:
            writer.add_pooling_type(pooling)
            writer.add_add_eos_token(True)

        write_gguf(tmp_path / "a.gguf", change=change)
        list(convert(tmp_path / "a.gguf", tmp_path / pooling.name))
        return tmp_path / pooling.name

    path = converted(PoolingType.LAST)
    assert (read_embedding(path).pooling, read_capabilities(path)) == ("lasttoken", ("embedding",))
    tokens = Tokenizer.from_file(str(path / "tokenizer.json")).encode("he").tokens
    assert tokens == ["he", "<|im_end|>"]
    assert "completion" in read_capabilities(converted(PoolingType.NONE))
    with pytest.raises(ModelError, match="pooling_type is 4"):
        converted(PoolingType.RANK)
