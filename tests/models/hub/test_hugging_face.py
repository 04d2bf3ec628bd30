"""Names to directories, the hub's part against a small server that speaks like it."""

import errno
import os
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from huggingface_hub import constants

from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.hub import hugging_face
from pxd.models.hub.hub_download import BUFFER_BYTES
from pxd.models.shards import INDEX_NAME
from pxd.models.store.library import ModelLibrary
from tests.models.fake_hub import COMMIT, Hub
from tests.models.files import model_shapes, write_model, write_random, write_sharded
from tests.tiny_models import save_tokenizer

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[Hub]:
    repositories = {
        "acme/sharded": write_sharded(tmp_path / "sharded", model_shapes(), shards=6),
        "acme/single": write_model(tmp_path / "single"),
        "acme/stale": write_model(tmp_path / "stale"),
        "acme/pickled": tmp_path / "pickled",
        "acme/empty": tmp_path / "empty",
    }
    shutil.copy(tmp_path / "sharded" / INDEX_NAME, tmp_path / "stale")
    for name in ("sharded", "single"):
        save_tokenizer(tmp_path / name)
        (tmp_path / name / "modeling_evil.py").write_text("raise SystemExit")
    for name in ("pickled", "empty"):
        (tmp_path / name).mkdir()
    (tmp_path / "pickled" / "config.json").write_text("{}")
    (tmp_path / "pickled" / "pytorch_model.bin").write_bytes(b"\x80\x04.")
    with Hub(repositories) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def fetch(
    hub: Hub,
    home: Path,
    *arguments: Any,
    offline: bool = False,
    endpoint: str = "",
    **options: Any,
) -> tuple[str, list[float]]:
    """Call it with `home` as the hub client's home; returns (directory or error, progress)."""
    endpoint = endpoint or hub.endpoint
    template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, endpoint)
    function = hugging_face.fetch_layers if arguments[1:] else hugging_face.fetch_metadata
    progress: list[float] = []
    # The client has read its variables when it was imported.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(constants, "ENDPOINT", endpoint)
        patch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        patch.setattr(constants, "HF_HUB_CACHE", str(home / "hub"))
        patch.setattr(constants, "HF_HUB_OFFLINE", offline)
        try:
            return str(function(*arguments, progress.append, **options)), progress
        except ModelError as error:
            return f"ModelError: {error}", progress


FETCH = """
import shutil, sys
from pxd.models.hub import hugging_face
from pxd.models.errors import ModelError
usage = shutil.disk_usage("/")._replace(free=int(sys.argv[2]))
shutil.disk_usage = lambda _: usage
try:
    print(hugging_face.fetch_metadata(sys.argv[1]))
except ModelError as error:
    print(f"ModelError: {error}")
"""


def fetch_in_a_process(hub: Hub, home: Path, name: str, free_bytes: int = 1 << 40) -> str:
    """Returns the directory or the error."""
    return subprocess.run(
        [sys.executable, "-c", FETCH, name, str(free_bytes)],
        cwd=ROOT,
        env={**os.environ, "HF_ENDPOINT": hub.endpoint, "HF_HOME": str(home)},
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    ).stdout.strip()


def test_a_stage_fetches_metadata_and_its_own_shards_only(
    hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "home"
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(home / "hub"))
    place, _ = fetch(hub, home, "acme/sharded")
    assert not [file for file in hub.fetched if file.endswith(".safetensors")]
    assert "modeling_evil.py" not in hub.fetched
    checkpoint = describe_files(Path(place))
    assert len(checkpoint.missing) == 6
    assert checkpoint.layers == 3

    hub.fetched.clear()
    again, progress = fetch(hub, home, "acme/sharded", 1, 2)
    assert again == place
    wanted = checkpoint.shards["model.layers.1.mlp.weight"]
    assert [file for file in hub.fetched if file.endswith(".safetensors")] == [wanted]
    assert progress == sorted(progress)
    assert progress[-1] == 1.0
    assert len(describe_files(Path(place)).missing) == 5

    hub.fetched.clear()
    fetch(hub, home, "acme/sharded", 1, 2)
    assert hub.fetched == []


@pytest.mark.parametrize("damaged", [False, True])
def test_a_broken_download_goes_on_in_the_next_process(
    hub: Hub, tmp_path: Path, damaged: bool
) -> None:
    home, source = tmp_path / "home", write_model(tmp_path / "large")
    hub.repositories["acme/large"] = source
    with (source / "model.safetensors").open("ab") as file:
        file.write(os.urandom(3 * BUFFER_BYTES))
    data = (source / "model.safetensors").read_bytes()
    hub.breaks_at = 2 * BUFFER_BYTES
    assert fetch_in_a_process(hub, home, "acme/large").startswith("ModelError")
    [partial] = home.rglob("*.incomplete")
    if damaged:
        partial.write_bytes(bytes(hub.breaks_at))
    hub.breaks_at, rest = None, len(data) - hub.breaks_at
    if not damaged:
        refusal = fetch_in_a_process(hub, home, "acme/large", free_bytes=rest - 1)
        assert "no space left for acme/large: it needs" in refusal
    place = fetch_in_a_process(hub, home, "acme/large", free_bytes=rest)
    assert (Path(place) / "model.safetensors").read_bytes() == data
    assert hub.sent == len(data) * (1 + damaged)
    assert not list(home.rglob("*.incomplete"))


def test_shards_without_an_index_are_completed(hub: Hub, tmp_path: Path) -> None:
    (tmp_path / "sharded" / INDEX_NAME).unlink()
    place, _ = fetch(hub, tmp_path / "home", "acme/sharded")
    max(Path(place).glob("*.safetensors")).unlink()
    fetch(hub, tmp_path / "home", "acme/sharded")
    assert len(list(Path(place).glob("*.safetensors"))) == 6


def test_what_is_cached_needs_no_hub(hub: Hub, tmp_path: Path) -> None:
    home = tmp_path / "home"
    place, _ = fetch(hub, home, "acme/sharded", 1, 2)
    hub.fetched.clear()
    assert fetch(hub, home, "acme/sharded", 1, 2, offline=True)[0] == place
    assert hub.fetched == []
    lacking, _ = fetch(hub, home, "acme/sharded", 0, 1, offline=True)
    assert re.match("ModelError: .*HF_HUB_OFFLINE", lacking)


def test_a_revision_can_be_pinned(hub: Hub, tmp_path: Path) -> None:
    """The hub's responses are those of one commit, whatever is asked for: the paths tell."""
    fetch(hub, tmp_path / "home", "acme/sharded", 1, 2, revision=COMMIT)
    assert {revision for revision in hub.revisions if revision} == {COMMIT}


def test_code_comes_from_the_main_branch_only(hub: Hub, tmp_path: Path) -> None:
    home = tmp_path / "home"
    proposed, _ = fetch(hub, home, "acme/single", revision="bad" * 13 + "b", code=True)
    assert re.match("ModelError: .* is not on its main branch", proposed)
    assert hub.fetched == []
    place, _ = fetch(hub, home, "acme/single", revision=COMMIT, code=True)
    assert (Path(place) / "modeling_evil.py").exists()
    offline, _ = fetch(hub, home, "acme/single", revision=COMMIT, code=True, offline=True)
    assert offline == place


def test_weights_in_one_file_come_with_the_metadata(hub: Hub, tmp_path: Path) -> None:
    place, progress = fetch(hub, tmp_path / "home", "acme/single")
    checkpoint = describe_files(Path(place))
    assert checkpoint.has_exact_sizes
    assert checkpoint.layer_bytes == (128, 256, 384)
    assert progress[-1] == 1.0


def test_a_file_beyond_the_clients_limit_needs_no_xet(
    hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    weights = write_random(tmp_path / "large")
    hub.repositories["acme/large"] = weights
    smallest = min(file.stat().st_size for file in weights.glob("*.safetensors"))
    monkeypatch.setattr(constants, "MAX_HTTP_DOWNLOAD_SIZE", smallest - 1)
    directory, _ = fetch(hub, tmp_path / "home", "acme/large", 0, None)
    assert describe_files(Path(directory)).has_exact_sizes


def test_an_index_of_files_that_the_hub_does_not_have(hub: Hub, tmp_path: Path) -> None:
    place, _ = fetch(hub, tmp_path / "home", "acme/stale", 0, 2)
    checkpoint = describe_files(Path(place))
    assert checkpoint.has_exact_sizes
    assert set(checkpoint.shards.values()) == {"model.safetensors"}


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("acme/gated", "accept its terms"),
        ("acme/unknown", "no model acme/unknown"),
        ("acme/private", "HF_TOKEN"),
        ("acme/blocked", "HTTP status 403"),
        ("acme/pickled", "safetensors weights"),
        ("acme/empty", r"no config\.json"),
    ],
)
def test_what_the_hub_refuses_is_explained(
    hub: Hub, tmp_path: Path, name: str, message: str
) -> None:
    answer, _ = fetch(hub, tmp_path / "home", name)
    assert re.search(f"ModelError: .*{message}", answer)


def test_an_unreachable_hub_is_explained(hub: Hub, tmp_path: Path) -> None:
    answer, _ = fetch(hub, tmp_path / "home", "acme/sharded", endpoint="http://127.0.0.1:9")
    assert re.search("ModelError: .*cannot be reached .*Connection refused", answer)


def test_a_full_disk_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*args: object, **options: object) -> str:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("huggingface_hub.snapshot_download", fail)
    with pytest.raises(ModelError, match="set HF_HOME to a larger disk"):
        hugging_face.fetch_metadata("acme/large")


def test_no_password_of_a_mirror_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise RuntimeError("no route to https://ann:secret@mirror.example/a?X-Signature=secret now")

    monkeypatch.setattr("huggingface_hub.snapshot_download", fail)
    with pytest.raises(ModelError, match=r"no route to https://mirror\.example/a now") as told:
        hugging_face.fetch_metadata("acme/large")
    assert "secret" not in str(told.value)


def test_a_directory_is_taken_as_it_is(tmp_path: Path) -> None:
    seen: list[float] = []
    directory = write_model(tmp_path / "model")
    assert hugging_face.fetch_metadata(str(directory)) == directory
    assert hugging_face.fetch_layers(str(directory), 0, 2, seen.append) == directory
    assert seen == [1.0]
    with pytest.raises(ModelError, match=r"no config\.json"):
        hugging_face.fetch_metadata(str(tmp_path))


@pytest.mark.parametrize(
    "name", ["", "nonsense", "../../nowhere", "a/b/c", "/no/such/place", "acme/..", "x y/z", "-a/b"]
)
def test_a_name_that_means_nothing_is_refused_without_asking_anyone(name: str) -> None:
    with pytest.raises(ModelError, match="there is no model"):
        hugging_face.fetch_metadata(name)


@pytest.mark.parametrize("name", ["acme/a--b", "acme/a.git", "acme/a-", "acme-/a"])
def test_what_the_hub_would_not_call_a_model_is_refused_by_all(name: str) -> None:
    for find in (hugging_face.fetch_metadata, hugging_face.find_cached_directory):
        with pytest.raises(ModelError, match="is not a Hugging Face ID"):
            find(name)
    assert ModelLibrary(Path("nowhere")).find(name) is None


def test_demo_is_the_bundled_model() -> None:
    assert hugging_face.fetch_metadata("demo") == hugging_face.DEMO_DIRECTORY
