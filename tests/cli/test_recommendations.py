"""`pxd models` alone, against a served fake daemon."""

import json
from pathlib import Path

from tests.api.fakes import LiveServer

from .tools import pxd, write_daemon_file


def test_it_says_what_fits_and_what_is_missing(server: LiveServer, default_instance: Path) -> None:
    write_daemon_file(default_instance, server.url)
    lines = pxd("models").stdout.splitlines()
    assert " ".join(lines[1].split()) == "qwen3:8b safetensors 5.0 GiB 7.0 GiB fits reasoning"
    assert "needs 60.0 GiB more" in lines[2]
    assert "`pxd run qwen3:8b`" in lines[6]
    assert json.loads(pxd("models", "--json").stdout)[0]["repository"].endswith("Qwen3-8B-4bit")


def test_options_belong_after_the_command(server: LiveServer, default_instance: Path) -> None:
    write_daemon_file(default_instance, server.url)
    result = pxd("models", "--json", "list")
    assert result.exit_code == 2
    assert "after `pxd models list`" in result.stderr
    assert pxd("models", "list").exit_code == 0
