"""Three daemons run a GGUF model in two parts. Two have its files, at different paths."""

import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from pxd.models.describe import describe_files
from tests.executors.llama_cpp.tiny import tiny_gguf
from tests.models.gguf_files import split_gguf

from .daemons import Daemon, pipelines, serving_on

pytest.importorskip("llama_cpp")
pytestmark = [pytest.mark.slow, pytest.mark.clusters]


def test_files_are_used_in_place_and_others_store_only_their_layers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Daemon, "_hardware", b"")
    file = split_gguf(tiny_gguf("qwen3", 6, tmp_path / "files"), 2)
    twin = shutil.copytree(file.parent, tmp_path / "twins") / file.name
    options = ("--executor", "llama.cpp", "--max-layers", "2")
    with ExitStack() as stack:
        daemons = [Daemon(tmp_path, "anna", *options, "--model", str(file))]
        stack.callback(daemons[0].end)
        for name, more in (("ben", ("--model", str(twin))), ("carl", ())):
            daemons.append(Daemon(tmp_path, name, *options, *more, join=daemons[0].ticket()))
            stack.callback(daemons[-1].end)
            daemons[0].wait_status(lambda status: status["models"], "the model is chosen")
        *_, status = (each.wait_status(serving_on(3), "served by three nodes") for each in daemons)
        answers = {each.answer("Hello", max_tokens=12) for each in daemons}
        assert len(answers) == 1
        assert "" not in answers
        stored = [[*each.data_dir.glob("cache/models/*")] for each in daemons]
        assert list(map(len, stored)) == [0, 0, 1]
        [stage] = (each for each in pipelines(status)[0] if each["node"] == daemons[2].id)
        assert describe_files(stored[2][0]).layers_here() == ((stage["start"], stage["end"]),)
