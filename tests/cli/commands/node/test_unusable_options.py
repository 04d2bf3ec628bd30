"""A `tp` that the machine cannot honor, after an update and typed anew."""

from pathlib import Path

import pytest

from pxd.executors import joined_gpus
from pxd.machine import hardware
from tests.cli.commands.node.fake_node import FakeNode
from tests.cli.tools import pxd


@pytest.fixture(autouse=True)
def two_gpus(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(hardware, "find_gpus", lambda: ("NVIDIA", ["0", "1"]))
    monkeypatch.setattr(joined_gpus, "is_installed", lambda _: True)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    monkeypatch.setenv("PXD_DATA_DIR", str(tmp_path))


def start(node: FakeNode, *options: str) -> tuple[int, list[str]]:
    """Return the `tp` that the node gets, and the options that are warned of."""
    result = pxd("start", *options)
    assert result.exit_code == 0, result.stderr
    assert node.settings
    return node.settings.tensor_parallel, [
        line.split("`")[1] for line in result.stderr.splitlines()
    ]


def test_unusable_saved_tp_is_ignored_with_a_warning_until_fixed(
    node: FakeNode, tmp_path: Path
) -> None:
    (tmp_path / "config.toml").write_text("tp = 4\n")
    assert pxd("config", "relay", "true").exit_code == 0
    assert start(node) == (1, ["tp"])
    assert pxd("config", "tp", "2").exit_code == 0
    assert start(node) == (2, [])


@pytest.mark.parametrize(
    "variable", ["PXD_RESTART=run", "NOTIFY_SOCKET=@x", "XPC_SERVICE_NAME=dev.pxd"]
)
def test_unusable_tp_only_warns_under_a_service_or_restart(
    variable: str, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(*variable.split("="))
    assert start(node, "--tp=4") == (1, ["tp"])


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("start --tp 4", "needs 4 NVIDIA GPUs"),
        ("config tp 4", "needs 4 NVIDIA GPUs"),
        ("start --tp 2 --devices cuda:1,cpu", "may use 1"),
        ("start --tp 2 --executor mlx", "needs SGLang"),
        ("start --tp 2 --memory 0", "--memory 0"),
    ],
)
def test_unusable_tp_on_the_command_line_is_refused(
    command: str, reason: str, node: FakeNode
) -> None:
    result = pxd(*command.split())
    assert result.exit_code == 2
    assert reason in " ".join(result.stderr.split())
    assert node.settings is None
