"""Builds the tokenizer of a GGUF file from its header.

pxd reads the common ones itself, so that nodes without llama.cpp can take requests for them.
"""

from importlib.util import find_spec
from pathlib import Path
from typing import Any

from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, normalizers
from tokenizers.pre_tokenizers import (
    BertPreTokenizer,
    ByteLevel,
    Digits,
    Metaspace,
    Sequence,
    Split,
    WhitespaceSplit,
)
from tokenizers.processors import TemplateProcessing
from transformers import PreTrainedTokenizerFast
from transformers.integrations.gguf.gguf_tokenizer_mapping import (
    GGUF_PRE_TOKENIZER_SPLITS,
    convert_gguf_tokenizer,
)

from pxd.install_advice import how_to_add
from pxd.models.config import Config, read_json
from pxd.models.encoders import task_of
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import read_model, weight_files
from pxd.models.template_files import TOKENIZER_CONFIG

_CONTROL = 3
_PLAIN_SPLIT = ("gpt-2", "gpt2", "modern-bert", "roberta-bpe")
_WHOLE_WORDS = (
    *("llama3", "llama-v3", "llama-bpe", "falcon3", "falcon-h1", "pixtral", "midm-2.0", "lfm2"),
    *("jina-v5-nano", "tekken"),
)
"""Tokenizers that look for a word as a whole before merging parts, and put BOS first."""
_DIGITS_APART = ("smollm", "starcoder", "refact", "command-r")
_GLM = ("glm4", "glm5")
"""They split and look for whole words as Llama 3 does, but put no BOS first."""
_DEEPSEEK_SPLITS = (
    r"\p{N}{1,3}",
    "[\u4e00-\u9fa5\u3040-\u309f\u30a0-\u30ff]+",
    r"""[!"#$%&'()*+,\-./:;<=>?@\[\\\]^_`{|}~][A-Za-z]+|[^\r\n\p{L}\p{P}\p{S}]?[\p{L}\p{M}]+"""
    r"| ?[\p{P}\p{S}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
)


def load_gguf_tokenizer(directory: Path) -> Any:
    """A tokenizer of transformers for a model's directory. Raises `ModelError`, and whatever a
    damaged vocabulary leads to."""
    header, prefix = read_model(directory), "tokenizer.ggml."
    keys = (key for key in header.metadata if key.startswith(prefix))
    values = {key.removeprefix(prefix): header.metadata[key] for key in keys}
    settings = read_json(directory / TOKENIZER_CONFIG)
    added = {
        int(token): AddedToken(each["content"], special=each["special"], normalized=False)
        for token, each in settings["added_tokens_decoder"].items()
    }
    has_llama_cpp, kind = find_spec("llama_cpp") is not None, values.get("model")
    # SentencePiece has no merges, and finding them takes seconds.
    is_slow = kind == "llama" and has_llama_cpp
    tokenizer = None if is_slow else _read(header.architecture, values, added, task_of(directory))
    if tokenizer is None:
        if not has_llama_cpp:
            raise ModelError(
                f"only llama.cpp knows its tokenizer ({kind!r:.40}, {values.get('pre')!r:.40}); "
                f"{how_to_add('llama.cpp')}, or ask a node that has it"
            )
        from pxd.chat.llama_cpp_tokenizer import LlamaCppTokenizer

        tokenizer = LlamaCppTokenizer(weight_files(directory)[0], values["tokens"], added)
    # Unlike the constructor, this does not change how texts are cut.
    for role in settings.keys() & set(tokenizer.SPECIAL_TOKENS_ATTRIBUTES):
        setattr(tokenizer, role, settings[role])
    return tokenizer


def _read(architecture: str, values: Config, added: dict[int, AddedToken], task: str) -> Any:
    """None if it might cut texts differently from the model's own."""
    kind, tokens = values.get("model"), values["tokens"]
    if kind == "gpt2":
        tokenizer = _byte_level(values)
    elif kind in ("llama", "gemma4"):
        tokenizer = _sentence_piece(architecture, values)
    else:
        build = {"bert": _word_piece, "t5": _unigram}.get(str(kind))
        tokenizer = build(values) if build and task else None
    if tokenizer is None:
        return None
    tokenizer.add_tokens([*added.values()])
    if tokenizer.get_vocab_size() != len(tokens):
        return None
    inputs = ["input_ids", "attention_mask"]
    if task and kind not in ("llama", "gemma4"):
        tokenizer.post_processor = _around_pairs(values)
        inputs.append("token_type_ids")
    else:
        tokenizer.post_processor = _around_text(values)
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, model_input_names=inputs, clean_up_tokenization_spaces=False
    )


def _around_text(values: Config) -> TemplateProcessing:
    usually = values["model"] == "llama" or values.get("pre") in _WHOLE_WORDS
    begins = values.get("add_bos_token", usually) or values["model"] == "gemma4"
    first = [("BOS", values["bos_token_id"])] if begins and "bos_token_id" in values else []
    last = [("EOS", values["eos_token_id"])] if values.get("add_eos_token") else []
    single = [*dict(first), "$A", *dict(last)]
    return TemplateProcessing(single=single, special_tokens=first + last)


def _around_pairs(values: Config) -> TemplateProcessing:
    """An encoder's texts and pairs stand between special tokens."""
    usual = (101, 102) if values["model"] == "bert" else (0, 2)
    first = values.get("cls_token_id", values.get("bos_token_id", usual[0]))
    last = values.get("seperator_token_id", values.get("eos_token_id", usual[1]))  # sic
    pair = "CLS $A SEP SEP $B SEP"  # RoBERTa's
    if values["model"] == "bert" or values.get("pre") == "modern-bert":
        pair = "CLS $A SEP $B:1 SEP:1"
    return TemplateProcessing("CLS $A SEP", pair, [("CLS", first), ("SEP", last)])


def _byte_level(values: Config) -> Tokenizer | None:
    """Build a tokenizer like GPT-2's. transformers' own conversion adds a token to those that have
    no `<|endoftext|>`, and knows neither splitting digits nor `ignore_merges`."""
    pre = values.get("pre")
    split = GGUF_PRE_TOKENIZER_SPLITS.get("llama3" if pre in _GLM else pre)
    if pre in _DIGITS_APART:
        steps = [Digits(True), ByteLevel(add_prefix_space=False)]
    elif pre in _PLAIN_SPLIT:
        steps = [ByteLevel(add_prefix_space=False)]
    elif split or pre == "deepseek-v3":
        steps = [
            Split(Regex(each), "isolated") for each in ([split] if split else _DEEPSEEK_SPLITS)
        ]
        steps.append(ByteLevel(add_prefix_space=False, use_regex=False))
    else:
        return None
    vocabulary = {token: index for index, token in enumerate(values["tokens"])}
    pairs = (merge.partition(" ")[::2] for merge in values["merges"])
    # Like llama.cpp, this ignores merges that lead to no token.
    merges = [
        (a, b) for a, b in pairs if a in vocabulary and b in vocabulary and a + b in vocabulary
    ]
    whole_words = pre in (*_WHOLE_WORDS, *_GLM)
    tokenizer = Tokenizer(models.BPE(vocabulary, merges, ignore_merges=whole_words))
    tokenizer.pre_tokenizer, tokenizer.decoder = Sequence(steps), decoders.ByteLevel()
    if pre in ("qwen2", "qwen35", "modern-bert"):
        tokenizer.normalizer = normalizers.NFC()
    return tokenizer


def _sentence_piece(architecture: str, values: Config) -> Tokenizer | None:
    kind, is_gemma = values["model"], architecture.startswith("gemma")
    if kind == "llama" and (
        architecture == "phi3" or values.get("add_space_prefix", True) == is_gemma
    ):
        return None  # It treats spaces in another way.
    # Phi-3's builder is also right for Llama, whose own loses one of the spaces that begin a text.
    builder = "gemma3" if is_gemma else "phi3"
    settings = values | {"tokenizer_type": kind, "token_type": ()}
    tokenizer: Tokenizer = convert_gguf_tokenizer(builder, settings)[0]
    return tokenizer


def _word_piece(values: Config) -> Tokenizer:
    """Build BERT's tokenizer. The file marks the beginnings of words instead of their rests."""

    def restored(text: str, kind: int) -> str:
        if kind == _CONTROL or (len(text) > 2 and text[0] + text[-1] == "[]"):
            return text
        return text[1:] if text.startswith("\u2581") and len(text) > 1 else f"##{text}"

    tokens = list(map(restored, values["tokens"], values["token_type"]))
    vocabulary = {token: index for index, token in enumerate(tokens)}
    unknown = tokens[values.get("unknown_token_id", 100)]
    tokenizer = Tokenizer(models.WordPiece(vocabulary, unk_token=unknown))
    # Older files do not say whether the model tells cases apart.
    lowercase = values.get("normalizer.lowercase", "The" not in vocabulary)
    tokenizer.normalizer = normalizers.BertNormalizer(
        strip_accents=values.get("normalizer.strip_accents"), lowercase=lowercase
    )
    tokenizer.pre_tokenizer, tokenizer.decoder = BertPreTokenizer(), decoders.WordPiece()
    return tokenizer


def _unigram(values: Config) -> Tokenizer | None:
    """Build XLM-RoBERTa's tokenizer, with transformers' steps."""
    if not values.get("add_space_prefix", True):
        return None
    pieces = list(zip(values["tokens"], values["scores"], strict=True))
    tokenizer = Tokenizer(models.Unigram(pieces, values.get("unknown_token_id", 3)))
    if charsmap := values.get("precompiled_charsmap"):
        tokenizer.normalizer = normalizers.Precompiled(bytes(each & 255 for each in charsmap))
    tokenizer.pre_tokenizer = Sequence([WhitespaceSplit(), Metaspace()])
    tokenizer.decoder = decoders.Metaspace()
    return tokenizer
