"""An answer's text, token by token, against decoding everything at once."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import Tokenizer, decoders, models

from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.models.errors import ModelError
from tests.chat.tokenization.vocabularies import BYTE_LEVEL, PIECES, vocabulary_of
from tests.models.files import write_model


def decode_with(tokenizer: Tokenizer, ids: list[int]) -> str:
    text: str = tokenizer.decode(ids, skip_special_tokens=False)
    return text


BYTES, SENTENCES = vocabulary_of(BYTE_LEVEL), vocabulary_of(PIECES)


def stream(vocabulary: Vocabulary, ids: list[int], sizes: list[int]) -> list[str]:
    detokenizer = vocabulary.detokenizer()
    pieces, begin = [], 0
    for size in [*sizes, *[1] * len(ids)]:
        pieces.append(detokenizer.add(ids[begin : begin + size]))
        begin += size
    return [*pieces, detokenizer.finish()]


portions = st.lists(st.integers(0, 20), max_size=10)


@given(st.lists(st.integers(0, BYTE_LEVEL.get_vocab_size() - 1), max_size=120), portions)
def test_streamed_byte_level_tokens_match_decoding_at_once(
    ids: list[int], sizes: list[int]
) -> None:
    assert "".join(stream(BYTES, ids, sizes)) == decode_with(BYTE_LEVEL, ids)


whole_characters = st.one_of(
    st.sampled_from(["▁", "▁Hello", "▁world", "lo", ".", "é"]).map(
        lambda piece: [PIECES.token_to_id(piece)]
    ),
    st.characters(codec="utf-8", exclude_characters="\N{REPLACEMENT CHARACTER}").map(
        lambda c: [PIECES.token_to_id(f"<0x{byte:02X}>") for byte in c.encode()]
    ),
)


@given(st.lists(whole_characters, max_size=60), portions)
def test_sentence_pieces_with_byte_fallback_equal_decoding_at_once(
    parts: list[list[int]], sizes: list[int]
) -> None:
    ids = [token for part in parts for token in part]
    assert "".join(stream(SENTENCES, ids, sizes)) == decode_with(PIECES, ids)


def test_an_unfinished_character_is_held_back() -> None:
    ids = [BYTE_LEVEL.token_to_id(c) for c in ["H", "âĤ", "¬", "H"]]
    assert stream(BYTES, ids, []) == ["H", "", "€", "H", ""]
    assert stream(BYTES, ids[:2], []) == ["H", "", "\N{REPLACEMENT CHARACTER}"]


def test_wordpiece_continuations_join_without_a_space() -> None:
    tokenizer = Tokenizer(models.WordLevel({"[UNK]": 0, "play": 1, "##ing": 2}, "[UNK]"))
    tokenizer.decoder = decoders.WordPiece()
    tokenizer.add_special_tokens(["<end▁of turn>"])
    vocabulary = vocabulary_of(tokenizer)
    assert "".join(stream(vocabulary, [1, 2, 1], [])) == "playing play"
    assert vocabulary.piece(3) == "<end▁of turn>".encode()


@pytest.mark.parametrize(("token", "expected"), [("é", "é"), ("<0xE2>", b"\xe2"), ("▁", " ")])
def test_vocabulary_piece_decodes_byte_fallback_and_metaspace(
    token: str, expected: str | bytes
) -> None:
    found = SENTENCES.piece(PIECES.token_to_id(token))
    assert found == (expected.encode() if isinstance(expected, str) else expected)


@pytest.mark.parametrize("token", [1 << 31, 1 << 40, BYTE_LEVEL.get_vocab_size()])
def test_an_unknown_id_has_no_bytes(token: int) -> None:
    assert BYTES.has_token(BYTE_LEVEL.get_vocab_size() - 1)
    assert not BYTES.has_token(token)
    assert BYTES.piece(token) == b""


def test_a_tokenizer_that_cannot_be_loaded_is_a_model_error(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="tokenizer"):
        ChatTokenizer.load(write_model(tmp_path))


def test_message_ends_include_the_gpt_oss_end_token() -> None:
    pieces: list[bytes | None] = [b"a", b"<|return|>", b"<|start|>", b"<|end|>"]
    assert Vocabulary(pieces, eos=(1,), control=(1, 2, 3)).message_ends == (1, 3)


@pytest.mark.parametrize(
    ("tokens", "stop", "expected"),
    [([0, 1], "b", [0]), ([0, 2], "User:", [0, 0, 1]), ([0, 4], "\n", [0]), ([0, 1, 0], "ba", [0])],
)
def test_an_output_is_cut_before_its_stop_string(tokens, stop, expected) -> None:
    vocabulary = Vocabulary([b"a", b"b", b"abUser:", b"\n", b"\n\n"])
    assert vocabulary.cut_before(tokens, stop) == expected
