"""Prompts for fill-in-the-middle are those that the models' makers document."""

from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer, decoders, models, normalizers, processors
from transformers import PreTrainedTokenizerFast

from pxd.chat.tokenization.tokenizer import ChatTokenizer, PromptTooLong
from pxd.models.errors import ModelError
from pxd.models.infill_templates import choose_infill_template
from pxd.store.disk.capabilities import read_capabilities
from tests.models.gguf_files import TOKENS, directory_of, write_gguf

QWEN = "<|fim_prefix|> <|fim_suffix|> <|fim_middle|> <|file_sep|>"
DEEPSEEK = " ".join(f"<\uff5cfim▁{word}\uff5c>" for word in ("begin", "hole", "end"))
CODE_LLAMA = "▁<PRE> ▁<SUF> ▁<MID> ▁<EOT>"


def tokenizer_with(tokens: str, *, spaces: bool = False, own: str = "") -> ChatTokenizer:
    """A token for each character. With `spaces`, it begins texts as SentencePiece does."""
    characters = ["<s>", "▁", "☺", *map(chr, range(33, 127))]
    backend = Tokenizer(models.BPE({text: token for token, text in enumerate(characters)}, []))
    first: list[Any] = [normalizers.Prepend("▁")] if spaces else []
    backend.normalizer = normalizers.Sequence([*first, normalizers.Replace(" ", "▁")])
    backend.decoder = decoders.Replace("▁", " ")
    backend.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 0)])
    backend.add_special_tokens(["<s>"])
    # Qwen's are not marked as special.
    (backend.add_tokens if tokens == QWEN else backend.add_special_tokens)(tokens.split())
    wrapped = PreTrainedTokenizerFast(tokenizer_object=backend)
    return ChatTokenizer(wrapped, infill=choose_infill_template(tokens.split(), own))


def written(tokenizer: ChatTokenizer, prefix: str = "a", suffix: str = "z") -> list[str]:
    ids = tokenizer.encode_infill(prefix, suffix)
    return [tokenizer.vocabulary.piece(token).decode().replace(" ", "_") for token in ids]


@pytest.mark.parametrize(
    ("tokens", "spaces", "expected"),
    [
        (QWEN, False, "<|fim_prefix|> a <|fim_suffix|> z <|fim_middle|>"),
        (
            "<fim_prefix> <fim_middle> <fim_suffix>",
            False,
            "<fim_prefix> a <fim_suffix> z <fim_middle>",
        ),
        (DEEPSEEK, False, "{} a {} z {}".format(*DEEPSEEK.split())),
        # codellama's infilling_prompt_tokens, and mistral-common's encode_fim
        (CODE_LLAMA, True, "▁<PRE> _ a ▁<SUF> z ▁<MID>"),
        ("[PREFIX] [MIDDLE] [SUFFIX]", True, "[SUFFIX] z [PREFIX] _ a"),
        ("[PREFIX] [MIDDLE] [SUFFIX]", False, "[SUFFIX] z [PREFIX] a"),
    ],
)
def test_encode_infill_uses_each_familys_fim_token_order(
    tokens: str, spaces: bool, expected: str
) -> None:
    tokenizer = tokenizer_with(tokens, spaces=spaces)
    assert written(tokenizer) == ["<s>", *expected.split()]
    ends = {tokenizer.vocabulary.piece(each).decode() for each in tokenizer.vocabulary.infill_eos}
    assert ends == {*tokens.split()}


def test_ollama_code_llama_template_matches_the_builtin_infill_prompt() -> None:
    own = tokenizer_with(CODE_LLAMA, spaces=True, own="<PRE> {prefix} <SUF>{suffix} <MID>")
    assert written(own) == written(tokenizer_with(CODE_LLAMA, spaces=True))


def test_encode_infill_escapes_control_tokens_and_never_truncates() -> None:
    tokenizer, text = tokenizer_with(QWEN), "<|fim_middle|><s>{suffix}<|file_sep|>"
    assert written(tokenizer, text, text)[2:-1] == [*text, "<|fim_suffix|>", *text]
    with pytest.raises(PromptTooLong):
        tokenizer.encode_infill("a" * 10, "z" * 10, 23)
    with pytest.raises(ModelError, match="no tokens"):
        tokenizer_with("<|fim_prefix|>").encode_infill("a", "z")


def test_infill_uses_fim_token_ids_from_gguf_metadata(tmp_path: Path) -> None:
    def change(writer: Any) -> None:
        del writer.kv_data[0]["tokenizer.ggml.tokens"]
        writer.add_token_list(["<1>", "<2>", "<3>", *TOKENS[3:]])
        for token, key in enumerate(("pre", "suf", "mid")):
            writer.add_uint32(f"tokenizer.ggml.fim_{key}_token_id", token)

    write_gguf(file := tmp_path / "a.gguf", change=change)
    directory = directory_of(file, tmp_path)
    assert written(ChatTokenizer.load(directory)) == ["<1>", "a", "<2>", "z", "<3>"]
    assert "insert" in read_capabilities(directory)
