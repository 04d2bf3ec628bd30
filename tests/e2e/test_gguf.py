"""Three daemons run a GGUF model in three parts. One has its files, at a path of its own."""

import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.backends.llama_cpp.tiny import tiny_gguf
from tests.models.gguf_files import split_gguf

from .daemons import Daemon, serving_on, wait_for

pytest.importorskip("llama_cpp")
pytestmark = pytest.mark.slow


def test_local_gguf_is_used_in_place_and_fetched_by_nodes_without_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Daemon, "_hardware", b"")
    file = split_gguf(tiny_gguf("qwen3", 6, tmp_path / "files"), 3)
    twin = shutil.copytree(file.parent, tmp_path / "twins") / file.name
    options = ("--executor", "llama.cpp", "--max-layers", "2")
    with ExitStack() as stack:

        def start(name: str, *more: str, join: str | None = None) -> Daemon:
            daemon = Daemon(tmp_path, name, *options, *more, join=join)
            stack.callback(daemon.end)
            return daemon

        anna = start("anna", "--model", str(file))
        anna.wait_status(lambda status: "not fit" in str(status["models"]), "it is described")
        ben = start("ben", "--model", str(twin), join=anna.ticket())
        wait_for(lambda: _knows_path(ben, twin), "ben has found its own files")
        # On one machine, all daemons would find the files at the path that the cluster knows.
        shutil.rmtree(file.parent)
        daemons = [anna, ben, start("carl", join=anna.ticket())]
        *_, status = (each.wait_status(serving_on(3), "served by three nodes") for each in daemons)
        [answer] = {each.answer("Hello", max_tokens=12) for each in daemons}
        assert answer
        [stored] = [model for model in status["stored"] if model["name"] != "demo"]
        # carl does either: if ben sends the manifest, it finds ben's files, as on a shared disk.
        in_place = {copy["node"]: bool(copy["external"]) for copy in stored["copies"]}
        assert in_place[ben.id]
        assert not in_place[anna.id]


def _knows_path(daemon: Daemon, path: Path) -> bool:
    """On one disk, it may borrow another node's files first, and `path` only once they are gone."""
    manifests = daemon.data_dir.glob("pxd-models/manifests/*.json")
    return any(str(path) in manifest.read_text() for manifest in manifests)
