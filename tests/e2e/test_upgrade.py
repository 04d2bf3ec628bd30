"""Today's pxd starts on a data directory that an earlier commit wrote.

`data_dirs/1ac9f129.tar.gz` is that of anna, without her log and the measurements of her machine.
ben had joined and was stopped, carl was kicked, and then she ran the commands whose results the
test reads. Never write it anew: add another when the format changes.
"""

import json
import re
import tarfile
from pathlib import Path

import httpx
import pytest

from .daemons import DEADLINE_S, Daemon, serving_on

pytestmark = pytest.mark.slow

ANNA = "12D3KooWQNhdo9YwYUfszjtQsFvGo2YCjNMFJ9X9F9zmp4mP8LPr"
LAURAS_KEY = "pxd-WGFsqwwjqJhvdvqbGvwZ0sHXbYh8E1BCjViP0ROra4w"


def unpack(root: Path) -> Path:
    with tarfile.open(Path(__file__).with_name("data_dirs") / "1ac9f129.tar.gz") as archive:
        archive.extractall(root)
    return root / "anna"


def complete(node: Daemon, key: str) -> httpx.Response:
    body = {"model": "gpt-4o", "prompt": "hello", "max_tokens": 5, "temperature": 0}
    headers = {"Authorization": f"Bearer {key}"}
    return httpx.post(f"{node.url}/v1/completions", json=body, headers=headers, timeout=DEADLINE_S)


def test_old_data_dir_keeps_identity_peers_models_keys_and_settings(tmp_path: Path) -> None:
    data_dir = unpack(tmp_path)
    cluster_key = (data_dir / "cluster.key").read_bytes()
    anna = Daemon(tmp_path, "anna", environment={"HF_HUB_OFFLINE": "1"}, pins_demo=False)
    try:
        status = anna.wait_status(serving_on(1), "the pinned model serves unasked")
        assert status["self"] == ANNA
        assert {node["name"] for node in status["nodes"]} == {"anna", "ben"}
        assert [(pull["name"], pull["state"]) for pull in status["added"]] == [
            ("acme/tiny", "here")
        ]
        assert complete(anna, LAURAS_KEY).json()["choices"][0]["text"] == "KKKKK"
        keys = anna.pxd("key", "list").stdout
        assert re.search(r"laura +1 ", keys), "her request has counted"
        assert "guest" not in keys, "that key was revoked"
        assert "carl" in anna.pxd("kick", "--list").stdout
        assert "Be brief." in anna.pxd("show", "acme/tiny").stdout
        assert "1800" in anna.pxd("config", "keep-alive").stdout
        assert "cannot read" not in anna.log
    finally:
        anna.end()
    assert (data_dir / "cluster.key").read_bytes() == cluster_key
    # That commit could start again, and would know that the model was pulled here.
    assert not (data_dir / "format").exists()
    [manifest] = data_dir.glob("pxd-models/manifests/*")
    assert json.loads(manifest.read_text())["is_whole"]
