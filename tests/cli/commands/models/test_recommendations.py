"""`pxd search` without words, against a served fake daemon."""

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from pxd.api_types.search import Recommendation
from pxd.cli.commands.models.recommendations import _print_first_step
from tests.api.fakes import LiveServer
from tests.cli.tools import pxd, write_daemon_file


def test_search_lists_models_that_fit_and_memory_missing_for_others(
    server: LiveServer, default_instance: Path
) -> None:
    write_daemon_file(default_instance, server.url)
    lines = pxd("search").stdout.splitlines()
    assert " ".join(lines[1].split()) == "qwen3:8b MLX 4-bit 5.0 GiB 40k 1,200 in, 12 out reasoning"
    assert "needs 60.0 GiB more" in lines[2]
    assert "`pxd run qwen3:8b`" in lines[5]
    assert json.loads(pxd("search", "--json").stdout)[0]["repository"].endswith("Qwen3-8B-4bit")


def test_first_step_does_not_suggest_a_faster_but_larger_model(
    capsys: pytest.CaptureFixture[str],
) -> None:
    first = Recommendation("small", "acme/small", "chat", 256 << 20, 1 << 30, 5.0, 0, slow=True)
    larger = replace(first, name="larger", size=486 << 20, prompt_tokens_per_s=100.0)
    _print_first_step([first, larger])
    assert "`pxd run small`" in capsys.readouterr().out
