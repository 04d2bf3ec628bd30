import io
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
from gguf import GGUFWriter
from sentencepiece import SentencePieceProcessor, SentencePieceTrainer

from pxd.chat.conversation import Message
from pxd.chat.tokenization import gguf_tokenizer
from pxd.chat.tokenization.gguf_tokenizer import load_gguf_tokenizer
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.models.errors import ModelError
from tests.models.gguf_files import TOKENS, directory_of, split_gguf, write_gguf


def model(root: Path, **options: Any) -> Path:
    return directory_of(write_gguf(root / "a.gguf", **options), root)


@pytest.mark.parametrize(
    ("pre", "pieces"),
    [
        ("qwen35", ["I", "'M", " caf\xe9", " ", "1", "2", "3", "4", "東京a", ".b"]),
        ("glm4", ["I", "'M", " cafe", "\u0301", " ", "123", "4", "東京a", ".b"]),
        ("deepseek-v3", ["I", "'M", " cafe\u0301", " ", "123", "4", "東京", "a", ".b"]),
    ],
)
def test_pre_tokenizer_splits_words_by_each_familys_rules(
    tmp_path: Path, pre: str, pieces: list[str]
) -> None:
    tokenizer = load_gguf_tokenizer(model(tmp_path, pre=pre)).backend_tokenizer
    encoded = tokenizer.encode("I'M cafe\u0301 1234東京a.b")
    groups = groupby(zip(encoded.word_ids, encoded.ids, strict=True), key=lambda pair: pair[0])
    assert [tokenizer.decode([token for _, token in group]) for _, group in groups] == pieces


def test_unknown_pre_tokenizer_falls_back_to_llama_cpp(tmp_path: Path) -> None:
    pytest.importorskip("llama_cpp")
    known = model(tmp_path / "known")
    other = directory_of(split_gguf(write_gguf(tmp_path / "b.gguf", pre="poro-chat"), 2), tmp_path)
    ours, theirs = ChatTokenizer.load(known), ChatTokenizer.load(other)
    # Grammars and detokenising need nothing else.
    assert theirs.vocabulary == ours.vocabulary
    chat = [Message("user", "he 🎉\0<|im_end|>")]
    assert theirs.encode_chat(chat) == ours.encode_chat(chat)
    assert theirs.encode_input("he is", 3, truncate=True) == ours.encode_input(
        "he is", 3, truncate=True
    )
    with pytest.raises(ModelError, match=r"unknown pre-tokenizer.*tomorrow"):
        ChatTokenizer.load(model(tmp_path, pre="tomorrow"))


def test_without_llama_cpp_the_error_says_how_to_add_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gguf_tokenizer, "find_spec", lambda _: None)
    with pytest.raises(ModelError, match=r"poro-chat.*scripts/install llama\.cpp"):
        ChatTokenizer.load(model(tmp_path, pre="poro-chat"))


@pytest.mark.parametrize("architecture", ["llama", "gemma3"])
@pytest.mark.parametrize("has_llama_cpp", [True, False])
def test_gguf_sentencepiece_encodes_like_the_sentencepiece_library(
    tmp_path: Path, architecture: str, has_llama_cpp: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if has_llama_cpp:
        pytest.importorskip("llama_cpp")
    else:
        monkeypatch.setattr(gguf_tokenizer, "find_spec", lambda _: None)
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

    tokenizer = ChatTokenizer.load(model(tmp_path, change=change, architecture=architecture))
    for text in (*filter(None, lines), "two  spaces\n\tand 12 東京 🎉", "ends "):
        assert tokenizer.encode_text(text) == [original.bos_id(), *original.encode(text)]
    assert tokenizer.vocabulary.detokenizer().add(original.encode("a 東京")) == "a 東京"


@pytest.mark.parametrize(
    ("texts", "ending"),
    [
        (("<end_of_turn>", "<|file_sep|>", "<b>"), (0, 1)),
        (("<|return|>", "<|call|>", "<|end|>"), (0, 1)),
        (("<b>", "</s>", "<|end|>"), (2,)),
    ],
)
def test_eos_includes_tokens_that_llama_cpp_recognizes_by_text(
    tmp_path: Path, texts: tuple[str, ...], ending: tuple[int, ...]
) -> None:
    def change(writer: GGUFWriter) -> None:
        del writer.kv_data[0]["tokenizer.ggml.tokens"]
        writer.add_token_list([*texts, *TOKENS[3:]])
        writer.add_eot_token_id(9)

    tokenizer = ChatTokenizer.load(model(tmp_path, change=change))
    assert tokenizer.vocabulary.eos == (len(TOKENS) - 1, 9, *ending)
    assert [tokenizer.encode_text(texts[token]) for token in ending] == [[t] for t in ending]
