"""A model's files after somebody has edited them by hand."""

import shutil

import pytest

from pxd.models import DEMO_DIRECTORY
from pxd.models.config import ModelConfig
from pxd.models.errors import ModelError
from pxd.models.template_files import read_templates
from pxd.store.importers.local import write_directory


@pytest.fixture
def model(tmp_path):
    directory = shutil.copytree(DEMO_DIRECTORY, tmp_path / "model")
    (directory / "chat_template.jinja").write_text(read_templates(directory)["default"])
    return directory


def test_byte_order_marks_reach_no_library(model, tmp_path):
    files = [*model.glob("*.json"), *model.glob("*.jinja")]
    clean = {file.name: file.read_text() for file in files}
    for file in files:
        file.write_text(clean[file.name], "utf-8-sig")
    assert read_templates(model) == read_templates(DEMO_DIRECTORY)
    write_directory(model, tmp_path / "view")
    assert {name: (tmp_path / "view" / name).read_text("utf-8") for name in clean} == clean
    assert all(file.read_text("utf-8").startswith("\ufeff") for file in files)


@pytest.mark.parametrize(
    "name",
    ["config.json", "generation_config.json", "tokenizer_config.json", "chat_template.jinja"],
)
def test_utf16_is_refused_by_the_name_of_its_file(model, name):
    (model / name).write_text((model / name).read_text(), "utf-16")
    with pytest.raises(ModelError, match=f"/{name}: line 1 is not UTF-8"):
        _ = ModelConfig.read(model), read_templates(model)


def test_quoted_generation_settings_are_read():
    quoted = {"temperature": "0.2", "top_k": "20", "repeat_last_n": "64", "eos_token_id": ["7"]}
    config = ModelConfig({}, quoted | {"repetition_penalty": "1.1", "do_sample": "true"})
    assert config.sampling == (0.2, 1.0, 20, 0.0)
    assert (config.penalties, config.eos, config.left_out) == ((1.1, 64), (7,), ())
    assert ModelConfig({}, {"do_sample": "false"}).sampling.temperature == 0


@pytest.mark.parametrize(
    ("text", "reported"),
    [
        ('{"temperature": "0,2"}', "temperature (invalid)"),
        ('{"top_p": 95}', "top_p (invalid)"),
        ('{"top_p": 0.9,}', "all of generation_config.json (damaged)"),
    ],
)
def test_unreadable_generation_settings_are_reported(model, text, reported):
    (model / "generation_config.json").write_text(text)
    assert ModelConfig.read(model).left_out == (reported,)
