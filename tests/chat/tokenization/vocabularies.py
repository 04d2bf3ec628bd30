"""Small vocabularies for tests that turn tokens into text."""

from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tokenization.tokenizer import ChatTokenizer


def byte_level() -> Tokenizer:
    """Every byte is a token, as are a few longer pieces."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    pieces = [*alphabet, "Ġthe", "Ġ.", "Hello", "ĠĠ", "âĤ", "¬"]
    tokenizer = Tokenizer(
        models.WordLevel({p: i for i, p in enumerate(dict.fromkeys(pieces))}, "?")
    )
    tokenizer.decoder = decoders.ByteLevel()
    return tokenizer


def sentence_pieces() -> Tokenizer:
    """As Llama 2 has it: ``▁`` for spaces, the first one dropped, bytes for rare characters."""
    pieces = [
        "<unk>",
        *(f"<0x{i:02X}>" for i in range(256)),
        "▁",
        "▁Hello",
        "▁world",
        "lo",
        ".",
        "é",
    ]
    tokenizer = Tokenizer(models.WordLevel({p: i for i, p in enumerate(pieces)}, unk_token="<unk>"))
    tokenizer.decoder = decoders.Sequence(
        [
            decoders.Replace("▁", " "),
            decoders.ByteFallback(),
            decoders.Fuse(),
            decoders.Strip(" ", 1, 0),
        ]
    )
    return tokenizer


BYTE_LEVEL, PIECES = byte_level(), sentence_pieces()


def vocabulary_of(tokenizer: Tokenizer) -> Vocabulary:
    made = PreTrainedTokenizerFast(tokenizer_object=tokenizer, chat_template="{{ messages }}")
    return ChatTokenizer(made).vocabulary
