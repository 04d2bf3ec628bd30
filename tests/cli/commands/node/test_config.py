"""`pxd config`: what it keeps is what `pxd start` uses."""

import tomllib
from pathlib import Path

import pytest

from pxd.cli.commands.node.config_file import drop_retired_arguments, read_config
from pxd.cli.options import UsageError
from tests.cli.commands.node.fake_node import FakeNode
from tests.cli.tools import pxd


def test_options_that_only_earlier_versions_had_do_not_block_the_others(
    default_instance: Path,
) -> None:
    path = default_instance / "config.toml"
    path.write_text(
        'name = "ben"\ntrusted-link = "en5"\nwire-dtype = "fp8"\n'
        'speculate = "auto"\nkv-tier = 2.0\n'
    )
    assert read_config(default_instance) == {"name": "ben", "kv_offload": 2.0}
    assert "no longer has" in pxd("config", "trusted-link", "en6").stderr
    assert pxd("config", "trusted-link", "--unset").exit_code == 0
    assert "trusted-link" not in path.read_text()
    assert pxd("config", "kv-offload", "--unset").exit_code == 0
    assert read_config(default_instance) == {"name": "ben"}


def test_retired_options_in_a_service_do_not_block_the_others() -> None:
    saved = [
        "--name=vision",
        "--trusted-link=en5",
        "--no-vision",
        "--kv-tier=2",
        "--speculate=auto",
    ]
    assert drop_retired_arguments(saved) == ["--name=vision", "--kv-offload=2"]


def test_unknown_saved_option_names_a_newer_pxd_as_a_cause(default_instance: Path) -> None:
    (default_instance / "config.toml").write_text("teleport = true\n")
    with pytest.raises(UsageError, match=r"(?s)teleport.*newer pxd"):
        read_config(default_instance)


def test_the_command_line_beats_the_file_and_the_file_the_defaults(
    node: FakeNode,
    default_instance: Path,
) -> None:
    (default_instance / "config.toml").write_text("# mine\nmemory = 4\nname = 'ben'\n")
    for arguments in (
        ("memory", "8"),
        ("kv-offload", "512M"),
        ("http", "0.0.0.0"),
        ("priority", "-5"),
        ("mdns", "false"),
        ("executor", "mlx"),
        ("tls-cert", "~/pxd.pem"),
    ):
        result = pxd("config", *arguments)
        assert result.exit_code == 0, result.output
    assert pxd("config", "--unset", "name").exit_code == 0
    text = (default_instance / "config.toml").read_text()
    assert text.startswith("# mine\n")
    assert tomllib.loads(text) == {
        "memory": 8.0,
        "kv-offload": "512M",
        "http": "0.0.0.0:8470",
        "priority": -5,
        "mdns": False,
        "executor": "mlx",
        "tls-cert": str(Path.home() / "pxd.pem"),
    }
    assert pxd("start", "--executor", "auto", "--mdns", "--leave-timeout", "2m").exit_code == 0
    assert node.settings is not None
    assert (node.settings.kv_offload, node.settings.leave_timeout) == (0.5, 120)
    assert (node.settings.memory, node.settings.priority) == (8.0, -5)
    assert (node.settings.executor, node.settings.mdns) == ("auto", True)
    assert node.settings.name != "ben"


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("memroy", "8"), "unknown option 'memroy'; did you mean 'memory'"),
        (("memory", "much"), "memory: 'much' is not a size"),
        (("memory", "2e6"), "not between"),
        (("mdns", "perhaps"), "mdns: 'perhaps' is not true or false"),
        (("executor", "cuda"), "executor: 'cuda' is not auto or mlx or torch or sglang"),
        (("http", "a b"), "not HOST:PORT"),
        (("tp", "9"), "not between 1 and 8"),
        (("join", "pxd1"), "unknown option 'join'"),
        (("context", "8k"), "use `pxd set MODEL --context`"),
        (("model", "demo"), "use `pxd pin MODEL`"),
    ],
)
def test_config_refuses_invalid_options_without_saving(
    default_instance: Path, arguments: tuple[str, ...], reason: str
) -> None:
    result = pxd("config", *arguments)
    assert result.exit_code == 2
    assert reason in result.stderr
    assert not (default_instance / "config.toml").exists()


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("memroy = 8", "did you mean 'memory'"),
        ("memory = true", "not a number"),
        ("memory = -1", "not between"),
        ("memory =", "config.toml: "),
    ],
)
def test_start_exits_2_on_an_invalid_config_file(
    node: FakeNode,
    default_instance: Path,
    text: str,
    reason: str,
) -> None:
    (default_instance / "config.toml").write_text(text)
    result = pxd("start")
    assert result.exit_code == 2
    assert reason in result.stderr
    assert node.settings is None


@pytest.mark.usefixtures("default_instance")
@pytest.mark.parametrize(("size", "warns"), [("64000", True), ("1", False), ("8000MB", False)])
def test_memory_warns_of_megabytes_without_a_unit(size: str, warns: bool) -> None:
    result = pxd("config", "memory", size)
    assert result.exit_code == 0
    assert ("means GiB" in result.stdout) == warns


def test_relative_paths_are_relative_to_a_config_file_with_a_byte_order_mark(tmp_path):
    (tmp_path / "config.toml").write_text('models-dir = "models"\r\n', "utf-8-sig")
    assert pxd("config", "tls-cert", "/a.pem", "--data-dir", str(tmp_path)).exit_code == 0
    assert read_config(tmp_path) == {"models_dir": str(tmp_path / "models"), "tls_cert": "/a.pem"}


def test_config_file_in_another_encoding_is_refused_by_name(tmp_path):
    (tmp_path / "config.toml").write_text("# Köln", "cp1252")
    with pytest.raises(UsageError, match=r"config\.toml: line 1 is not UTF-8"):
        read_config(tmp_path)
