"""Other people see a file's name, but not the owner's directories."""

import pytest

from pxd.views.paths import hide_paths


@pytest.mark.parametrize(
    ("text", "hidden"),
    [
        ("/home/anna/m.gguf", ".../m.gguf"),
        ("/Users/anna/Anna's models, new/Größe 2/m", ".../m"),
        ("base with adapter /home/anna/lora", "base with adapter .../lora"),
        ("No such file: '/srv/a/b.json'; see ~/x/y", "No such file: '.../b.json'; see .../y"),
        ("/a/b has changed: `pxd pull '/a b/c'`", ".../b has changed: `pxd pull '.../c'`"),
        ("/cluster/home/anna/m.gguf", ".../m.gguf"),
        ("move /a/b to /c/d", "move .../b to .../d"),
    ],
)
def test_paths_keep_only_their_last_part(text: str, hidden: str) -> None:
    assert hide_paths(text) == hidden


@pytest.mark.parametrize(
    "text",
    [
        "Qwen/Qwen3-8B at 5 tokens/s and 3 MB/s",
        "http://anna:8470/v1/models",
        "use /v1/chat/completions or `/api/embed`",
        "use /cluster/status or /api/embed. It reranks only with BAAI/bge-reranker-v2-m3",
        "no route /api/blobs/sha256:ab",
        "/ip4/10.0.0.2/tcp/7470",
        "3 / 4 / 5",
    ],
)
def test_other_slashes_stay(text: str) -> None:
    assert hide_paths(text) == text
