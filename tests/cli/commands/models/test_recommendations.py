"""`pxd search` without words, against a served fake daemon."""

import json
from pathlib import Path

from tests.api.fakes import LiveServer
from tests.cli.tools import pxd, write_daemon_file


def test_it_says_what_fits_and_what_is_missing(server: LiveServer, default_instance: Path) -> None:
    write_daemon_file(default_instance, server.url)
    lines = pxd("search").stdout.splitlines()
    assert " ".join(lines[1].split()) == "qwen3:8b MLX 4-bit 5.0 GiB 40k 1,200 in, 12 out reasoning"
    assert "needs 60.0 GiB more" in lines[2]
    assert "`pxd run qwen3:8b`" in lines[5]
    assert json.loads(pxd("search", "--json").stdout)[0]["repository"].endswith("Qwen3-8B-4bit")
