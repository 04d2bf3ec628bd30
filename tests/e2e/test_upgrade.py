"""Today's pxd starts on a data directory that an earlier commit wrote.

The archive of `unpack` is that of anna, without her log and the measurements of her machine.
ben had joined and was stopped, carl was kicked, and then she ran the commands whose results the
test reads. `make_data_dir.py` wrote the other archives. Never write one anew: add another.
"""

import json
import re
import shutil
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from pxd.identity import Ticket

from .daemons import DEADLINE_S, Daemon, Status, serving_on, wait_for
from .make_data_dir import DATA_DIRS, GGUF, UNFINISHED_GGUF, read_answer

pytestmark = pytest.mark.slow

ANNA = "12D3KooWQNhdo9YwYUfszjtQsFvGo2YCjNMFJ9X9F9zmp4mP8LPr"
LAURAS_KEY = "pxd-WGFsqwwjqJhvdvqbGvwZ0sHXbYh8E1BCjViP0ROra4w"


def unpack(root: Path) -> Path:
    with tarfile.open(DATA_DIRS / "1ac9f129.tar.gz") as archive:
        archive.extractall(root, filter="tar")
    return root / "anna"


def unpack_home(commit: str, root: Path) -> dict[str, str]:
    """Unpack an archive of `make_data_dir` as if it had been made in `root`. Return its secrets."""
    with tarfile.open(DATA_DIRS / f"{commit}.tar.gz") as archive:
        archive.extractall(root, filter="tar")
    secrets = json.loads((root / "secrets.json").read_text())
    for path in (root / "anna").rglob("*"):
        if path.is_file() and not path.is_symlink() and path.suffix in (".json", ".borrowed"):
            path.write_bytes(path.read_bytes().replace(secrets["home"].encode(), bytes(root)))
    return secrets


@contextmanager
def start_offline(root: Path, *options: str) -> Iterator[Daemon]:
    environment = {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(root / "hub")}
    anna = Daemon(root, "anna", *options, environment=environment, pins_demo=False)
    try:
        yield anna
    finally:
        anna.end()


def read_status(node: Daemon) -> Status:
    assert node.url
    return json.loads(node.pxd("status", "--json").stdout)


def list_complete(status: Status) -> set[str]:
    return {model["name"] for model in status["stored"] if model["complete"]} - {"demo"}


def own_problem(status: Status) -> str:
    return next(node["problem"] for node in status["nodes"] if node["id"] == status["self"])


def complete(node: Daemon, key: str, model: str = "gpt-4o") -> httpx.Response:
    body = {"model": model, "prompt": "hello", "max_tokens": 5, "temperature": 0}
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


def check_access_and_settings(anna: Daemon, secrets: dict[str, str]) -> None:
    status = read_status(anna)
    assert status["self"] == secrets["id"]
    assert {node["name"] for node in status["nodes"]} == {"anna", "ben"}
    ticket = Ticket.parse(anna.ticket())
    assert (ticket.key, ticket.generation) == (Ticket.parse(secrets["ticket"]).key, 1)
    keys = secrets["laura"], secrets["guest"], "none"
    assert [complete(anna, key).status_code for key in keys] == [200, 401, 401]
    assert "Be brief." in anna.pxd("show", "acme/tiny").stdout
    assert "1800" in anna.pxd("config", "keep-alive").stdout
    assert "Traceback" not in anna.log


# The first of these did not record whether a switch had ended, so its old pin counts as unpinned.
@pytest.mark.parametrize(
    ("commit", "outgoing"),
    [
        ("23af90bf", []),
        ("6ccc7e46", ["acme/tiny"]),
        ("e93a67d5", ["acme/tiny"]),
        ("68087550", ["acme/tiny"]),
    ],
    ids=["23af90bf", "6ccc7e46", "e93a67d5", "68087550"],
)
def test_old_data_dir_keeps_rotated_key_sharing_and_switch(
    tmp_path: Path, commit: str, outgoing: list[str]
) -> None:
    secrets = unpack_home(commit, tmp_path)
    with start_offline(tmp_path) as anna:
        status = read_status(anna)
        assert (status["pinned"], status["outgoing"]) == (["acme/next"], outgoing)
        wait_for(lambda: list_complete(read_status(anna)) == {"acme/tiny", "own"}, "own is found")
        assert complete(anna, secrets["launch"]).status_code == 200
        assert secrets["launch"] in anna.pxd("launch", "codex", "--json", "-m", "gpt-4o").stdout
        check_access_and_settings(anna, secrets)


def test_old_models_of_ollama_share_a_file_and_keep_names_and_settings(tmp_path: Path) -> None:
    pytest.importorskip("llama_cpp")
    key = unpack_home("68087550-ollama", tmp_path)["laura"]
    settings = tmp_path / "anna/model-settings.json"
    assert str(tmp_path) in settings.read_text()
    with start_offline(tmp_path, "--executor=auto") as anna:
        assert read_status(anna)["aliases"] == {"gpt-4o": "terse"}
        for name in ("pirate", "terse", "long"):
            assert anna.pxd("show", name, "--system").stdout == f"Be {name}.\n"
        assert json.loads(anna.pxd("show", "long", "--json").stdout)["settings"] == {"context": 256}
        assert "PARAMETER num_predict 3" in anna.pxd("show", "gpt-4o", "--modelfile").stdout
        assert complete(anna, key).json()["model"] == "terse"
        assert complete(anna, key, "pirate").status_code == 403
        assert anna.status()["shared_loads"] == {"pirate": "terse"}


def test_old_variants_answer_as_before_and_outlive_their_model(tmp_path: Path) -> None:
    pytest.importorskip("llama_cpp")
    answers = json.loads(unpack_home("e4e03e6d-variants", tmp_path)["answers"])
    with start_offline(tmp_path, "--executor=auto") as anna:
        assert {name: read_answer(anna, name) for name in answers} == answers
        assert anna.status()["pinned"] == ["pirate"]
        for command in (("stop", "pirate"), ("rm", "follower", "pirate"), ("pull", "terse")):
            result = anna.pxd(*command)
            assert result.returncode == 0, result.stderr
        for name in ("copy", "terse", "unpulled"):
            assert read_answer(anna, name) == answers[name]
        assert len({"copy", "terse", "unpulled"} - anna.status()["shared_loads"].keys()) == 1
        assert json.loads(anna.pxd("show", "copy", "--json").stdout)["settings"]["context"] == 256


def test_old_data_dir_keeps_limits_roles_usage_changes_and_a_job(tmp_path: Path) -> None:
    unpack_home("68087550", tmp_path)
    results = (tmp_path / "results.jsonl").read_bytes()
    with start_offline(tmp_path) as anna:

        def read(*command: str):
            return json.loads(anna.pxd(*command, "--json").stdout)

        assert anna.url
        read("key", "set", "ci", "--parallel", "2")
        keys = {key["name"]: key for key in read("key", "list")}
        assert [keys["ci"][name] for name in ("tokens_per_day", "max_tokens")] == [5000, 3]
        assert keys["ops"]["role"] == "admin"
        [row] = read("key", "usage")["usage"]
        counted = json.loads(results)["response"]["body"]["usage"]
        assert (row["model"], row["input_tokens"]) == ("demo", counted["prompt_tokens"])
        changes = [event for event in read("events")["events"] if event["kind"] == "changed"]
        assert any("ops" in event["text"] and "5000" in event["text"] for event in changes)
        job = anna.pxd(
            "batch", str(tmp_path / "requests.jsonl"), "-o", str(tmp_path / "results.jsonl")
        )
        assert "1 succeeded, 0 failed. Answered by demo." in " ".join(job.stdout.split())
    assert (tmp_path / "results.jsonl").read_bytes() == results


def test_models_of_the_first_store_are_imported_once_or_named(tmp_path: Path) -> None:
    secrets = unpack_home("2728cdaf", tmp_path)
    models = {"acme/tiny", "own", GGUF}
    with start_offline(tmp_path, "--executor=auto") as anna:
        wait_for(lambda: UNFINISHED_GGUF in own_problem(read_status(anna)), "the import has ended")
        assert list_complete(read_status(anna)) == models
        check_access_and_settings(anna, secrets)
        assert complete(anna, secrets["laura"], GGUF).status_code == 200
        [left] = tmp_path.glob("anna/cache/models/*")
        assert left.name.startswith("unfinished")
        anna.pxd("stop")
        anna.process.wait(DEADLINE_S)
        anna.start()
        wait_for(lambda: anna.log.count(f"{UNFINISHED_GGUF} was not imported") == 2, "a retry")
        status = read_status(anna)
        assert (list_complete(status), own_problem(status)) == (models, "")
        assert anna.log.count("imported own") == 1


def test_backup_without_the_store_names_its_models_until_they_return(tmp_path: Path) -> None:
    secrets = unpack_home("6ccc7e46", tmp_path)
    shutil.rmtree(tmp_path / "anna/pxd-models")
    with start_offline(tmp_path) as anna:
        wait_for(lambda: "files of own are gone" in own_problem(read_status(anna)), "own is named")
        assert "Healthy" not in anna.pxd("status").stdout
        assert "files of own are gone" in " ".join(anna.pxd("list").stdout.split())
        assert "no files of own" in complete(anna, secrets["laura"], "own").text
        assert anna.pxd("pull", str(tmp_path / "own")).returncode == 0
        assert complete(anna, secrets["laura"], "own").status_code == 200
        assert anna.pxd("stop", "acme/tiny").returncode == 0
        assert anna.pxd("stop", "acme/next").returncode == 0
        for name in ("acme/tiny", "acme/next"):
            assert anna.pxd("rm", name).returncode == 0
        wait_for(lambda: not own_problem(read_status(anna)), "no model is missing")
