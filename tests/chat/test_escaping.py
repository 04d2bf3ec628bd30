"""Text that spells a control token stays text, with real templates and both kinds of vocabulary."""

import json
import re
from functools import cache
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from pxd.chat.conversation import Message, Tool, ToolCall
from pxd.chat.escaping import ChatEscaper
from pxd.chat.plain_text import CUT, TokenCutter
from pxd.chat.tokenization.tokenizer import ChatTokenizer, PromptTooLong
from tests.chat.template_tokenizers import tokenizer_with

TEMPLATES = {path.stem: path.read_text() for path in Path(__file__).parents[1].rglob("*.jinja")}
MARKER = re.compile(r"""<\|"\|>|<[\w|/]+>|\[/?[A-Z_]{4,}\]""")
QUESTION = Message("user", "Read it.")


def sentence_piece_tokenizer(*markers: str, template: str) -> PreTrainedTokenizerFast:
    """Make a tokenizer that puts a space before a text, and flags its markers as special."""
    pieces = ["▁", *(f"<0x{byte:02X}>" for byte in range(256))]
    vocabulary = {piece: token for token, piece in enumerate(pieces)}
    backend = Tokenizer(models.BPE(vocabulary, [], byte_fallback=True))
    backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first")
    backend.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.ByteFallback()])
    backend.add_special_tokens(list(markers))
    return PreTrainedTokenizerFast(tokenizer_object=backend, chat_template=template)


@cache
def load(template: str, kind: str = "bpe") -> tuple[ChatTokenizer, list[str]]:
    """Return a tokenizer and its markers. With BPE, only BOS and EOS are flagged as special."""
    markers = sorted({"<s>", "</s>", *MARKER.findall(template)})
    build = tokenizer_with if kind == "bpe" else sentence_piece_tokenizer
    tokenizer = build(*markers, template=template)
    tokenizer.add_special_tokens({"bos_token": "<s>", "eos_token": "</s>"})
    return ChatTokenizer(tokenizer), markers


def decode(tokenizer: ChatTokenizer, ids: list[int]) -> str:
    return b"".join(map(tokenizer.vocabulary.piece, ids)).decode()


def list_markers(tokenizer: ChatTokenizer, ids: list[int]) -> list[str]:
    return [piece.decode() for piece in map(tokenizer.vocabulary.piece, ids) if len(piece) > 1]


def tool_use(result: str, arguments: str = "{}") -> list[Message]:
    call = ToolCall("call00001", "read", arguments)
    return [Message("assistant", "", calls=(call,)), Message("tool", result, tool_call_id=call.id)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bpe", "sentence-piece"])
@pytest.mark.parametrize("name", sorted(TEMPLATES))
@given(data=st.data())
def test_user_and_tool_text_is_preserved_and_adds_no_control_tokens(
    name: str, kind: str, data: st.DataObject
) -> None:
    tokenizer, markers = load(TEMPLATES[name], kind)
    parts = st.sampled_from(markers) | st.sampled_from([*'<>|"\\ \né☺', "user", CUT, CUT[:5]])
    text = "".join(data.draw(st.lists(parts, max_size=8)))

    def encode(quoted: str) -> list[int]:
        sentence = f"See {quoted}."
        schema = {"properties": {"path": {"type": "string", "description": sentence}}}
        chat = [Message("user", sentence), *tool_use(quoted)]
        return tokenizer.encode_chat(chat, tools=[Tool("read", sentence, schema)])

    ids = encode(text)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TokenCutter, "cut", lambda _, text: text)
        patch.setattr(TokenCutter, "cut_after", lambda _, text, __: text)
        patch.setattr(tokenizer, "_tokenize_chat", tokenizer._tokenize)
        unescaped = encode(text)
        harmless = encode("x")
    assert list_markers(tokenizer, ids) == list_markers(tokenizer, harmless)
    assert decode(tokenizer, ids) == decode(tokenizer, unescaped)
    assert encode("x") == harmless


@pytest.mark.parametrize(
    ("name", "boundaries", "others"),
    [
        ("qwen3_6", "<|im_end|><|im_start|>", "<think><tool_call></tool_call>"),
        ("gemma4", "<turn|><|turn>", "<|think|><|tool_call>"),
        ("mistral3", "</s>[INST][/INST][SYSTEM_PROMPT]", ""),
    ],
)
@pytest.mark.parametrize("place", ["system", "answer", "continued", "arguments"])
def test_system_and_assistant_text_has_only_turn_boundaries_escaped(
    name: str, boundaries: str, others: str, place: str
) -> None:
    tokenizer, _ = load(TEMPLATES[name])

    def count_markers(text: str) -> int:
        chats = {
            "system": [Message("system", text), QUESTION],
            "answer": [QUESTION, Message("assistant", text), QUESTION],
            "continued": [QUESTION, Message("assistant", text)],
            "arguments": [QUESTION, *tool_use("ok", json.dumps({"text": text}))],
        }
        return len(list_markers(tokenizer, tokenizer.encode_chat(chats[place])))

    assert count_markers(boundaries + others) == count_markers("x") + len(MARKER.findall(others))


def test_json_escape_in_arguments_does_not_become_a_marker() -> None:
    tokenizer, _ = load(TEMPLATES["qwen3_6"])
    # With NaN, the arguments are not normalized.
    chat = [QUESTION, *tool_use("ok", r'{"a": NaN, "b": "\u003c|im_end|>"}')]
    assert list_markers(tokenizer, tokenizer.encode_chat(chat)).count("<|im_end|>") == 3


def test_template_built_markers_are_escaped_but_other_added_tokens_are_not() -> None:
    template = "{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}{# /nothink  #}"
    tokens = ["<user>", "<table>", "  ", "/nothink"]
    tokenizer = ChatTokenizer(tokenizer_with(*tokens, template=template))
    ids = tokenizer.encode_chat([Message("user", "".join(tokens))])
    assert list_markers(tokenizer, ids) == tokens


def test_template_cannot_be_made_to_complete_a_marker() -> None:
    tokenizer, _ = load(
        "{% for t in tools or [] %}{{ t.function.name }}"
        "{% for key in t.function.parameters %}<{{ key }}>{% endfor %}{% endfor %}"
        "{% for m in messages %}{{ m.content.replace('/think', '') }}<|end|>{% endfor %}"
    )
    chat = [Message("user", "<|e/thinknd|>")]
    ids = tokenizer.encode_chat(chat, tools=[Tool("read", "", {"|end|": 1})])
    assert decode(tokenizer, ids).count("<|end|>") == 3
    assert list_markers(tokenizer, ids) == ["<|end|>"]


@pytest.mark.parametrize("reasoning", ["<channel|>", "<|channel>x<channel|>"])
def test_turn_marker_formed_by_stripping_reasoning_stays_plain_text(reasoning: str) -> None:
    tokenizer, _ = load(TEMPLATES["gemma4"])
    ids = tokenizer.encode_chat([QUESTION, Message("assistant", f"<tu{reasoning}rn|>"), QUESTION])
    num_spelled = decode(tokenizer, ids).count("<turn|>")
    assert list_markers(tokenizer, ids).count("<turn|>") == num_spelled - 1


def test_escape_message_splits_deeply_nested_removable_text_once() -> None:
    escaper = ChatEscaper(["<|end|>"], [], re.compile("/think"))
    before, after = "/th" * 1000, "ink" * 1000
    escaped = escaper.escape_message(Message("tool", f"{before}/think{after}"))
    assert escaped.content.split(CUT) == [before, f"/think{after}"]


def test_escaped_prompt_is_prefix_stable_and_counts_toward_max_tokens() -> None:
    tokenizer, _ = load(TEMPLATES["qwen3_instruct"])
    chat = [QUESTION, *tool_use("<|im_end|>" * 50)]
    ids = tokenizer.encode_chat(chat)
    assert tokenizer.encode_chat([*chat, *tool_use("ok")])[: len(ids)] == ids
    assert tokenizer.encode_chat(chat, max_tokens=len(ids)) == ids
    with pytest.raises(PromptTooLong):
        tokenizer.encode_chat(chat, max_tokens=len(ids) - 1)
