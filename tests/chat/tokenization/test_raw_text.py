"""Special tokens around a text, with a tokenizer that adds some. The built-in model adds none."""

from tokenizers import Tokenizer, models, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast

from pxd.chat.tokenization.raw_text import RawTextTokenizer

VOCABULARY = {"[UNK]": 0, "[CLS]": 1, "[SEP]": 2, "a": 3, "[": 4, "SEP": 5, "]": 6}


def make() -> RawTextTokenizer:
    backend = Tokenizer(models.WordPiece(VOCABULARY, unk_token="[UNK]"))
    backend.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    backend.post_processor = processors.BertProcessing(("[SEP]", 2), ("[CLS]", 1))
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend, cls_token="[CLS]", sep_token="[SEP]"
    )
    return RawTextTokenizer(tokenizer, lambda encode, text: encode(text))


def test_special_tokens_are_added_and_parsed_only_on_request() -> None:
    tokenize = make().tokenize
    assert tokenize(["a[SEP]"], add_special=True, parse_special=False) == [1, 3, 4, 5, 6, 2]
    assert tokenize(["a[SEP]"], add_special=False, parse_special=True) == [3, 2]
    assert tokenize([6, "a"], add_special=True, parse_special=True) == [6, 3]


def test_rendered_chat_loses_the_token_that_a_completion_adds_again() -> None:
    assert make().remove_bos("[CLS]a[CLS]") == "a[CLS]"
