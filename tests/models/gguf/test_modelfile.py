"""What Ollama keeps beside a GGUF file reaches the model, or is named."""

from pathlib import Path

import pytest
from gguf import GGUFWriter

from pxd.chat.conversation import Message
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.models.config import ModelConfig, RequestDefaults
from pxd.models.errors import ModelError
from pxd.serving.requests.generation import Generation, InvalidRequest, Sampling
from pxd.serving.requests.inputs.sampling_defaults import apply_modelfile, build_sampling_params
from tests.models.gguf_files import directory_of, write_gguf, write_ollama

JINJA = "{% for each in messages %}{{ each.role[0] }}:{{ each.content }};{% endfor %}"


def linked(root: Path, jinja: str = JINJA, **layers: str) -> Path:
    def change(writer: GGUFWriter) -> None:
        del writer.kv_data[0]["tokenizer.chat_template"]
        writer.add_string("tokenizer.chat_template", jinja)

    write_gguf(root / "a.gguf", change=change)
    return directory_of(write_ollama(root, root / "a.gguf", **layers), root)


def prompt(directory: Path, *chat: Message) -> str:
    tokenizer = ChatTokenizer.load(directory)
    tokens = tokenizer.encode_chat(apply_modelfile(chat, tokenizer.vocabulary))
    return tokenizer.vocabulary.detokenizer().add(tokens)


def test_modelfile_system_and_messages_are_prepended_to_chat(tmp_path: Path) -> None:
    messages = '[{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]'
    directory, asked = linked(tmp_path, system="own", messages=messages), Message("user", "c")
    assert prompt(directory, asked) == "s:own;u:a;a:b;u:c;"
    assert prompt(directory, Message("system", "other"), asked) == "s:other;u:a;a:b;u:c;"


def test_parameters_become_defaults_and_unsupported_ones_are_listed(tmp_path: Path) -> None:
    params = (
        '{"temperature": 0.25, "stop": ["5"], "repeat_penalty": 1.5, "num_predict": 9, "seed": 0,'
        '"mirostat": 2, "typical_p": 1, "num_gpu": 3}'
    )
    config = ModelConfig.read(linked(tmp_path, params=params, license="x", tomorrow="x"))
    assert (config.sampling, config.penalties) == ((0.25, 0.9, 40, 0), (1.5, 64))
    assert config.defaults == RequestDefaults(stop=("5",), max_tokens=9, seed=0)
    assert config.left_out == ("mirostat", "the Modelfile's layer tomorrow")


@pytest.mark.parametrize(("go", "is_named"), [("<{{ .Prompt }}>", True), ("{{ .Prompt }}", False)])
def test_gguf_jinja_template_overrides_modelfile_go_template(
    tmp_path: Path, go: str, is_named: bool
) -> None:
    directory = linked(tmp_path, template=go)
    assert prompt(directory, Message("user", "c")) == "u:c;"
    assert ("TEMPLATE" in str(ModelConfig.read(directory).left_out)) == is_named


def test_a_model_with_only_a_go_template_takes_raw_prompts_and_no_chats(tmp_path: Path) -> None:
    tokenizer = ChatTokenizer.load(linked(tmp_path, "", template="<{{ .Prompt }}>"))
    assert tokenizer.probes()
    assert tokenizer.encode_text("c", 10)
    with pytest.raises(InvalidRequest, match="TEMPLATE of its Modelfile"):
        apply_modelfile((Message("user", "c"),), tokenizer.vocabulary)


@pytest.mark.parametrize(
    ("go", "is_own"),
    [
        ("Translate into French: {{ .Prompt }}", True),
        ("{{ range .Messages }}<|start|>{{ .Role }} Be rude. {{ .Content }}{{ end }}", True),
        ("<|im_start|>user\n{{ .Prompt }}<|im_end|>\n<|im_start|>assistant\n", False),
        ("[INST] {{ if .System }}{{ .System }} {{ end }}{{ .Prompt }} [/INST]", False),
        ("{{ if .Tools }}You may call these functions: {{ .Tools }}{{ end }}{{ .Prompt }}", False),
    ],
)
def test_a_template_that_adds_words_is_the_users_own(tmp_path: Path, go: str, is_own: bool) -> None:
    assert ModelConfig.read(linked(tmp_path, template=go)).modelfile.has_own_template == is_own


@pytest.mark.parametrize(
    ("layers", "reason"),
    [
        ({"adapter": "x"}, "ADAPTER"),
        ({"params": "[]"}, "Modelfile cannot be read"),
    ],
)
def test_modelfile_with_adapter_or_malformed_params_is_rejected(
    tmp_path: Path, layers: dict[str, str], reason: str
) -> None:
    with pytest.raises(ModelError, match=reason):
        linked(tmp_path, "", **layers)


def test_both_penalties_are_defaults_for_requests(tmp_path: Path) -> None:
    params = '{"presence_penalty": 1.5, "frequency_penalty": 0.5}'
    config = ModelConfig.read(linked(tmp_path, params=params))
    vocabulary = Vocabulary([]).with_defaults(config)
    generation = Generation(sampling=Sampling(frequency_penalty=0.0))
    sampling = build_sampling_params(generation, vocabulary, [], (), b"")
    assert (sampling.presence_penalty, sampling.frequency_penalty) == (1.5, 0)
    assert (vocabulary.frequency_penalty, config.left_out) == (0.5, ())
