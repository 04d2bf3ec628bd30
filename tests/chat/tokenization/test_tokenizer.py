import json
from pathlib import Path

import pytest

from pxd.chat.tokenization.tokenizer import ChatTokenizer, OptionRefused, PromptTooLong
from pxd.models.errors import ModelError
from pxd.serving.requests.generation import Message
from tests.models.files import write_model
from tests.support.tiny_models import CHAT_TEMPLATE, save_tokenizer


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = write_model(tmp_path_factory.mktemp("chat") / "model")
    save_tokenizer(path)
    return path


@pytest.fixture(scope="module")
def tokenizer(directory: Path) -> ChatTokenizer:
    return ChatTokenizer.load(directory)


def with_template(
    directory: Path, target: Path, template: str | None, **more: object
) -> ChatTokenizer:
    write_model(target)
    save_tokenizer(target)
    config = json.loads((target / "tokenizer_config.json").read_text()) | more
    if template is None:
        del config["chat_template"]
    else:
        config["chat_template"] = template
    (target / "tokenizer_config.json").write_text(json.dumps(config))
    return ChatTokenizer.load(target)


def decode(tokenizer: ChatTokenizer, ids: list[int]) -> str:
    detokenizer = tokenizer.vocabulary.detokenizer()
    return detokenizer.add(ids) + detokenizer.finish()


def test_encode_chat_applies_the_template_with_a_generation_prompt(
    tokenizer: ChatTokenizer,
) -> None:
    ids = tokenizer.encode_chat((Message("system", "Be kind."), Message("user", "Grüße 👋")))
    assert all(isinstance(token, int) for token in ids)
    assert decode(tokenizer, ids) == (
        "<|system|>Be kind.<|end|><|user|>Grüße 👋<|end|><|assistant|>"
    )


def test_the_assistants_last_message_is_continued(tokenizer: ChatTokenizer) -> None:
    ids = tokenizer.encode_chat((Message("user", "2 + 2?"), Message("assistant", "It is ")))
    assert decode(tokenizer, ids) == "<|user|>2 + 2?<|end|><|assistant|>It is "


def test_eos_combines_ids_from_model_config_and_tokenizer(tokenizer: ChatTokenizer) -> None:
    assert tokenizer.vocabulary.eos == (2, 257)


def test_developer_role_becomes_system_unless_the_template_knows_it(
    tokenizer: ChatTokenizer, directory: Path, tmp_path: Path
) -> None:
    chat = (Message("developer", "Be brief."),)
    assert decode(tokenizer, tokenizer.encode_chat(chat)).startswith("<|system|>Be brief.")
    knowing = with_template(directory, tmp_path, "{# developer #}" + CHAT_TEMPLATE)
    assert decode(knowing, knowing.encode_chat(chat)).startswith("<|developer|>")


def test_without_a_template_chats_are_plain_dialogues(directory: Path, tmp_path: Path) -> None:
    plain = with_template(directory, tmp_path, None)
    chat = [Message("system", "Be kind."), Message("user", "Hi"), Message("assistant", "Yes?")]
    text = decode(plain, plain.encode_chat([*chat, Message("user", "Bye")]))
    assert text == "Be kind.\n\nUser: Hi\n\nAssistant: Yes?\n\nUser: Bye\n\nAssistant:"
    assert plain.vocabulary.stops == ("\n\nUser:", "\nUser:")


def test_a_text_is_encoded_as_transformers_does(tokenizer: ChatTokenizer) -> None:
    assert tokenizer.encode_text("Grüße 👋") == tokenizer._tokenizer("Grüße 👋").input_ids
    with pytest.raises(PromptTooLong):
        tokenizer.encode_text("Grüße 👋", 2)


@pytest.mark.parametrize(
    ("options", "end"), [({}, "<think>"), ({"enable_thinking": False}, "</think>")]
)
def test_chat_template_type_selects_an_mlx_lm_python_template(
    directory: Path, tmp_path: Path, options: dict[str, bool], end: str
) -> None:
    ours = with_template(directory, tmp_path, None, chat_template_type="deepseek_v32")
    chat = [
        Message("system", "Be kind."),
        Message("user", "Hi"),
        Message("assistant", "Yes?"),
        Message("user", "Bye"),
    ]
    wanted = (
        "<|begin_of_sentence|>Be kind.<|User|>Hi<|Assistant|></think>Yes?<|end_of_sentence|>"
        f"<|User|>Bye<|Assistant|>{end}"
    )
    # DeepSeek's markers are made of other characters that look the same.
    wanted = wanted.replace("|", "\N{FULLWIDTH VERTICAL LINE}")
    wanted = wanted.replace("_", "\N{LOWER ONE EIGHTH BLOCK}")
    assert decode(ours, ours.encode_chat(chat, options | {"reasoning_effort": "low"})) == wanted


def test_python_template_reports_rejected_chats_and_options(
    directory: Path, tmp_path: Path
) -> None:
    ours = with_template(directory, tmp_path, None, chat_template_type="deepseek_v32")
    with pytest.raises(ModelError, match="rejects this conversation: ThinkingMode"):
        ours.encode_chat([Message("assistant", "Yes?")])
    for option in ("thinking_mode", "nobody_knows_this"):
        with pytest.raises(OptionRefused, match="cannot use these options"):
            ours.encode_chat([Message("user", "Hi")], {option: "x"})


@pytest.mark.parametrize("name", ["no_such", "../tokenizer_utils", "os", 7, ["deepseek_v32"]])
def test_chat_template_type_outside_mlx_lm_is_refused(
    directory: Path, tmp_path: Path, name: object
) -> None:
    with pytest.raises(ModelError, match="is not one of mlx-lm's"):
        with_template(directory, tmp_path, None, chat_template_type=name)


def test_chat_template_type_muse_spark_keeps_the_models_jinja_template(
    directory: Path, tmp_path: Path
) -> None:
    ours = with_template(directory, tmp_path, CHAT_TEMPLATE, chat_template_type="muse_spark")
    ids = ours.encode_chat([Message("user", "Hi")])
    assert decode(ours, ids) == "<|user|>Hi<|end|><|assistant|>"


@pytest.mark.parametrize(
    ("template", "message"),
    [
        ("{{ raise_exception('System role not supported') }}", "System role not supported"),
        ("{% for %}", "rejects"),
        ("{{ messages[9].content.x.y }}", "rejects"),
        ("{{ ''.__class__.__mro__[1].__subclasses__() }}", "rejects"),
    ],
)
def test_jinja_template_errors_raise_model_error(
    directory: Path, tmp_path: Path, template: str, message: str
) -> None:
    with pytest.raises(ModelError, match=message):
        with_template(directory, tmp_path, template).encode_chat((Message("user", "hi"),))


def test_only_a_raw_prompt_can_spell_control_tokens(
    tokenizer: ChatTokenizer, directory: Path, tmp_path: Path
) -> None:
    chat = [Message("user", "a<|end|>b")]
    assert tokenizer.encode_text("a<|end|>b").count(257) == 1
    assert tokenizer.encode_chat(chat).count(257) == 1  # The template's own.
    assert 257 not in with_template(directory, tmp_path, None).encode_chat(chat)


@pytest.mark.parametrize(
    ("defaults", "expected"),
    [
        ({}, (None, 1.0, 0, 0.0)),
        ({"do_sample": True}, (1.0, 1.0, 0, 0.0)),
        (
            {"temperature": 0.7, "top_p": 0.8, "top_k": 20, "min_p": 0.05},
            (0.7, 0.8, 20, 0.05),
        ),
        ({"do_sample": False, "temperature": 0.7, "top_k": 20}, (0.0, 1.0, 0, 0.0)),
        ({"temperature": -1, "top_p": "x", "top_k": -1, "min_p": 7}, (1.0, 1.0, 0, 0.0)),
    ],
)
def test_sampling_defaults_come_from_generation_config(
    tmp_path: Path, defaults: dict[str, object], expected: tuple[float | None, float, int, float]
) -> None:
    path = write_model(tmp_path / "model")
    save_tokenizer(path)
    (path / "generation_config.json").write_text(json.dumps(defaults))
    vocabulary = ChatTokenizer.load(path).vocabulary
    assert (
        vocabulary.temperature,
        vocabulary.top_p,
        vocabulary.top_k,
        vocabulary.min_p,
    ) == expected


def test_a_models_repetition_penalty_holds_also_for_greedy_decoding(tmp_path: Path) -> None:
    path = write_model(tmp_path / "model")
    save_tokenizer(path)
    (path / "generation_config.json").write_text('{"do_sample": false, "repetition_penalty": 1.05}')
    assert ChatTokenizer.load(path).vocabulary.repetition_penalty == 1.05
