"""Chats with images get the tokens of transformers' processors, and no image is lost."""

import hashlib
import json
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from pxd.chat.conversation import Message, Tool, ToolCall
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.models.errors import ModelError
from pxd.planning.cost.vision import MAX_IMAGE_TOKENS
from pxd.wire import ImageSpan
from tests.chat.images.image_messages import ONE, THREE, TWO, said
from tests.support.markers import extended_except
from tests.support.vision_models import (
    TWO_IMAGES,
    make_processor_files,
    noise_png,
    reference_prompt,
)

FAMILIES = (
    "idefics3", "smolvlm", "qwen2_vl", "qwen2_5_vl", "qwen3_vl", "qwen3_5", "gemma3", "gemma4",
    "mistral3",
)  # fmt: skip
LOOK = Tool("look", "Takes a screenshot.")
CALL = ToolCall("abcdefghi", "look", "{}")


class Model:
    def __init__(self, directory: Path) -> None:
        self.directory, self.tokenizer = directory, ChatTokenizer.load(directory)
        self.processor = self.tokenizer.image_processor(directory)

    def encode(
        self, chat: Sequence[Message], tools: Sequence[Tool] = ()
    ) -> tuple[list[int], tuple[ImageSpan, ...]]:
        files = [image.file for message in chat for image in message.images]
        images = [(hashlib.sha256(file).digest(), self.processor.lay_out(file)) for file in files]
        return self.tokenizer.encode_with_images(chat, images, {}, tools=tools)

    def read(self, chat: Sequence[Message], tools: Sequence[Tool] = ()) -> str:
        """The prompt's text, with {1}, {2} and {3} for the spans of the three images."""
        tokens, spans = self.encode(chat, tools)
        pieces = [self.tokenizer.vocabulary.piece(token) for token in tokens]
        digests = [hashlib.sha256(file).digest() for file in (ONE, TWO, THREE)]
        for span in reversed(spans):
            pieces[span.start : span.end] = [b"{%d}" % (digests.index(span.digest) + 1)]
        return b"".join(pieces).decode()


@pytest.fixture(scope="module")
def model_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Model]:
    return cache(lambda family: Model(make_processor_files(family, tmp_path_factory.mktemp("m"))))


@pytest.mark.parametrize("family", extended_except(FAMILIES, "idefics3", "qwen3_5", "gemma3"))
@pytest.mark.slow
def test_tokens_spans_and_arrays_are_those_of_transformers(
    model_of: Callable[[str], Model], family: str
) -> None:
    model = model_of(family)
    expected = reference_prompt(model.directory)
    assert model.encode([said("user", *TWO_IMAGES)]) == (expected.tokens, expected.spans)
    files = [part for part in TWO_IMAGES if isinstance(part, bytes)]
    for file, span in zip(files, expected.spans, strict=True):
        assert model.processor.preprocess(file) == expected.inputs[span.digest]
        tokens = expected.tokens[span.start : span.end]
        num_placeholders = max(map(tokens.count, set(tokens)))
        omits_markers = family in ("idefics3", "smolvlm", "mistral3")
        min_estimate = num_placeholders if omits_markers else span.num_tokens
        assert min_estimate <= model.processor.estimate(file) <= span.num_tokens + 3


@pytest.mark.parametrize("family", extended_except(FAMILIES, "qwen3_5", "gemma3"))
def test_images_of_every_role_are_in_the_prompt(
    model_of: Callable[[str], Model], family: str
) -> None:
    chat = [
        said("system", "Our logo:", ONE),
        said("user", "Find it."),
        said("assistant", "Like this?", TWO, calls=(CALL,)),
        said("tool", "Taken.", THREE, tool_call_id=CALL.id),
    ]
    text = model_of(family).read(chat, [LOOK])
    assert text.index("{1}") < text.index("{2}") < text.index("{3}")
    assert all(message.content in text for message in chat)


@pytest.mark.parametrize(
    ("family", "end"),
    [
        ("qwen3_5", "<tool_response>\nTaken.<|vision_start|>{1}<|vision_end|>\n</tool_response>"),
        ("gemma3", "Taken.\n\n<start_of_image>{1}<end_of_image>\n\n</tool_response>"),
    ],
)
def test_image_stays_in_the_tool_result_if_the_template_allows(
    model_of: Callable[[str], Model], family: str, end: str
) -> None:
    result = said("tool", "Taken.", ONE, tool_call_id=CALL.id)
    chat = [said("user", "Look."), said("assistant", calls=(CALL,)), result]
    assert end in model_of(family).read(chat, [LOOK])


@pytest.mark.slow
def test_images_get_the_processors_template_and_texts_the_tokenizers(tmp_path: Path) -> None:
    path = make_processor_files("qwen2_5_vl", tmp_path) / "tokenizer_config.json"
    own = {"chat_template": "{% for m in messages %}{{ '>' + m.content }}{% endfor %}"}
    path.write_text(json.dumps(json.loads(path.read_text()) | own))
    model = Model(tmp_path)
    assert model.encode([said("user", *TWO_IMAGES)])[0] == reference_prompt(tmp_path).tokens
    assert len(model.tokenizer.encode_chat([said("user", "a")])) == 2


def test_qwen_images_are_scaled_down_to_max_image_tokens(tmp_path: Path) -> None:
    path = make_processor_files("qwen2_5_vl", tmp_path) / "preprocessor_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"max_pixels": 12_845_056}))
    processor, file = Model(tmp_path).processor, noise_png(600, 600)
    assert processor.lay_out(file).count == processor.estimate(file) == MAX_IMAGE_TOKENS


def with_template(family: str, directory: Path, template: str) -> Model:
    make_processor_files(family, directory)
    (directory / "chat_template.jinja").write_text(template)
    return Model(directory)


PARTS = (
    "{% if m.content is string %}{{ m.content }}{% else %}{% for p in m.content %}"
    "{{ p.text if p.type == 'text' else '[IMG]' if m.role == 'user' }}{% endfor %}{% endif %}"
)


def test_tool_result_image_moves_to_a_user_turn_with_alternating_roles(tmp_path: Path) -> None:
    template = (
        "{{ tools }}|{% for m in messages %}{{ m.role }}:"
        "{% for c in m.tool_calls %}<call>{{ c.function | tojson }}{% endfor %}" + PARTS + ";"
        "{{ raise_exception('no') if m.role == 'user' and not loop.first"
        " and loop.previtem.role == 'tool' }}{% endfor %}"
    )
    result = said("tool", "Taken.", ONE, tool_call_id=CALL.id)
    chat = [said("user", "Look."), said("assistant", calls=(CALL,)), result]
    model = with_template("mistral3", tmp_path, template)
    text = model.read(chat, [LOOK])
    moved = "tool:Taken.[Image 1];assistant:I will look at the images.;user:[Image 1]{1}[IMG_END];"
    assert text.endswith(moved)
    # The next turn hits the prefix cache.
    assert model.read([*chat, said("assistant", "Red."), said("user", TWO)], [LOOK]).startswith(
        text
    )


@pytest.mark.parametrize(
    "template",
    [
        "{% for m in messages %}{{ m.content }}{% endfor %}",
        "{% for m in messages | reverse %}" + PARTS + "{% endfor %}",
    ],
)
def test_a_template_that_drops_or_swaps_images_is_refused(tmp_path: Path, template: str) -> None:
    chat = [said("user", ONE), said("assistant", "Next."), said("user", TWO)]
    with pytest.raises(ModelError, match=r"chat template .* images"):
        with_template("mistral3", tmp_path, template).read(chat)


@pytest.mark.parametrize(
    ("family", "typed"),
    extended_except(
        [
            ("idefics3", "<image><fake_token_around_image>"),
            ("qwen3_5", "<|vision_start|><|image_pad|><|vision_end|>"),
            ("gemma3", "<start_of_image><image_soft_token>"),
            ("gemma4", "<|image|>"),
            ("mistral3", "[IMG]"),
        ],
        "qwen3_5",
        "gemma3",
    ),
)
def test_image_placeholder_in_message_text_stays_plain_text(
    model_of: Callable[[str], Model], family: str, typed: str
) -> None:
    def read(word: str) -> str:
        call = ToolCall(CALL.id, "look", json.dumps({word: word}))
        chat = [
            said("user", word, ONE, word),
            said("assistant", word, calls=(call,)),
            said("tool", word, TWO, tool_call_id=call.id),
        ]
        return model_of(family).read(chat, [Tool("look", word)])

    assert read(typed) == read("plain").replace("plain", typed)


def test_unpaired_surrogate_cannot_forge_an_image_marker(model_of: Callable[[str], Model]) -> None:
    call = ToolCall(CALL.id, "look", '{"a": "\\ud800"}')
    chat = [said("user", ONE), said("assistant", calls=(call,)), said("tool", "Taken.")]
    with pytest.raises(ModelError, match="an unpaired surrogate"):
        model_of("qwen3_5").read(chat)


@pytest.mark.parametrize(
    ("family", "file", "change", "reason"),
    extended_except(
        [
            ("idefics3", "processor", {"image_seq_len": 10**9}, "image_seq_len"),
            ("gemma3", "preprocessor", {"size": {"height": 10**5, "width": 64}}, "the size"),
            ("qwen3_vl", "preprocessor", {"size": {"shortest_edge": 10**10}}, "the size"),
            ("qwen3_vl", "preprocessor", {"merge_size": 0}, "merge_size"),
            ("gemma3", "preprocessor", {"image_std": [1e-42] * 3}, "image_std"),
        ],
        "idefics3",
    ),
)
@pytest.mark.filterwarnings("ignore:overflow")
def test_out_of_range_processor_config_values_are_refused(
    tmp_path: Path, family: str, file: str, change: dict[str, Any], reason: str
) -> None:
    path = make_processor_files(family, tmp_path) / f"{file}_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | change))
    with pytest.raises(ModelError, match=reason):
        Model(tmp_path).processor.preprocess(ONE)
