"""Variants share one loaded model, and Ollama's client and models work, on real daemons."""

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from pxd.models import DEMO_DIRECTORY
from tests.models.gguf_files import write_ollama

from .daemons import DEADLINE_S, Daemon, cluster, serving_on, wait_for

pytestmark = pytest.mark.slow

SUM = [{"role": "user", "content": "What is 17 + 25?"}]


def run(node: Daemon, *arguments: str) -> str:
    result = node.pxd(*arguments)
    assert result.returncode == 0, result.stderr
    return result.stdout


def post(node: Daemon, path: str, key: str = "", **body: object) -> httpx.Response:
    headers = {"x-api-key": key} if key else {}
    return httpx.post(f"{node.url}{path}", json=body, headers=headers, timeout=DEADLINE_S)


def get(node: Daemon, path: str, key: str = "") -> httpx.Response:
    return httpx.get(f"{node.url}{path}", headers={"x-api-key": key}, timeout=DEADLINE_S)


def chat(node: Daemon, model: str, key: str = "") -> httpx.Response:
    return post(node, "/api/chat", key, model=model, messages=SUM, stream=False)


def prompt_of(node: Daemon, model: str) -> str:
    """Return the text that the model has really read and written, by its `context`."""
    body = {"prompt": "What is 17 + 25?", "stream": False, "options": {"num_predict": 4}}
    reply = post(node, "/api/generate", model=model, **body).raise_for_status().json()
    assert reply["model"] == model
    return post(node, "/detokenize", model=model, tokens=reply["context"]).json()["prompt"]


def create_key(node: Daemon, *options: str) -> str:
    return json.loads(run(node, "key", "create", *options, "--json"))["key"]


def test_variants_of_a_split_model_load_once_and_survive_restart_and_update(tmp_path: Path) -> None:
    folder = shutil.copytree(DEMO_DIRECTORY, tmp_path / "sums")
    systems = {"one": "Be brief.", "two": "Be kind.", "three": "Be exact."}
    with cluster(tmp_path, ["anna", "ben"], "--max-layers", "4", demo=str(folder)) as (anna, ben):
        executors = [*anna.executors(), *ben.executors()]
        for name, system in systems.items():
            text = (
                f'FROM sums\r\nSYSTEM """{system}"""\r\nMESSAGE user {name}\r\nMESSAGE assistant 7'
            )
            (tmp_path / "Modelfile").write_text(text, encoding="utf-16")
            run(anna, "create", name, "-f", str(tmp_path / "Modelfile"))

        def check() -> None:
            for name, system in systems.items():
                prompt = prompt_of(ben, name)
                assert [text for text in systems.values() if text in prompt] == [system]
                assert name in prompt
            assert "Be " not in prompt_of(ben, "sums")

        check()
        assert [*anna.executors(), *ben.executors()] == executors
        assert [model["name"] for model in ben.status()["models"]] == ["sums"]

        for node in (anna, ben):
            node.end()
        anna.start()
        ben.join(anna.ticket())
        ben.wait_status(serving_on(2), "it serves again")
        check()

        def revision() -> str:
            return next(
                each["revision"] for each in ben.status()["stored"] if each["name"] == "sums"
            )

        before = revision()
        (folder / "generation_config.json").write_text('{"temperature": 0.01}')
        run(anna, "pull", "sums")
        wait_for(lambda: revision() != before, "the update serves")
        check()


@pytest.fixture(scope="module")
def anna(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with cluster(tmp_path_factory.mktemp("variants"), ["anna"]) as (node,):
        for name in ("red", "blue"):
            body = {"from": "demo", "system": f"Be {name}.", "parameters": {"temperature": 0}}
            post(node, "/api/create", model=name, stream=False, **body).raise_for_status()
        yield node


def test_a_key_for_a_variant_gets_only_that_and_usage_names_it(anna: Daemon) -> None:
    key = create_key(anna, "laura", "--models", "RED:latest")
    codes = [chat(anna, name, key).status_code for name in ("red", "blue", "demo")]
    assert codes == [200, 403, 403]
    assert (
        post(anna, "/v1/chat/completions", key, messages=SUM, max_tokens=2).json()["model"] == "red"
    )
    assert [each["name"] for each in get(anna, "/api/tags", key).json()["models"]] == ["red:latest"]
    assert post(anna, "/api/show", key, model="blue").status_code == 404
    assert post(anna, "/api/copy", key, source="blue", destination="red").status_code == 403
    assert "Be blue" not in get(anna, "/cluster/planning", key).text
    assert '"red"' in get(anna, "/cluster/api-keys/usage", key).text


def test_set_show_cp_and_rm(anna: Daemon, tmp_path: Path) -> None:
    run(anna, "cp", "red", "pink")
    run(anna, "set", "pink", "--alias", "rose")
    run(anna, "set", "rose", "--stop", "2", "--reasoning", "off")
    assert "changes demo too" in run(anna, "set", "pink", "--context", "256")
    run(anna, "cp", "red", "plain")
    run(anna, "set", "plain", "--unset", "all")
    assert [model["context"] for model in anna.status()["models"]] == [256]
    run(anna, "set", "plain", "--unset", "context")
    assert "256" not in run(anna, "show", "demo")
    run(anna, "rm", "plain")
    assert "pxd rm red" in anna.pxd("set", "demo", "--alias", "red").stderr
    assert "name of a model" in anna.pxd("cp", "red", "demo").stderr
    (tmp_path / "Modelfile").write_text(printed := run(anna, "show", "pink", "--modelfile"))
    assert {"SYSTEM Be red.", "PARAMETER stop 2"} <= set(printed.splitlines())
    run(anna, "create", "again", "-f", str(tmp_path / "Modelfile"))
    assert run(anna, "show", "again", "--modelfile") == printed
    assert "stop" not in run(anna, "show", "red", "--modelfile")
    assert "again" in run(anna, "list")
    assert "Aliases removed: rose" in run(anna, "rm", "pink", "again")
    assert [chat(anna, name).status_code for name in ("rose", "again", "red")] == [404, 404, 200]


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ({"template": "{{ .Prompt }}"}, "template"),
        ({"parameters": {"num_ctx": 500_000}}, "num_ctx"),
        ({"quantize": "q4_0"}, "quantize"),
        ({"from": str(DEMO_DIRECTORY)}, "control token"),
        ({"license": "x" * 300_000}, "too large"),
    ],
    ids=["template", "context", "quantize", "path", "license"],
)
def test_create_refuses_by_name(anna: Daemon, fields: dict, named: str) -> None:
    refused = post(
        anna, "/api/create", **{"model": "red", "from": "demo", "stream": False} | fields
    )
    assert named in refused.json()["error"]
    assert "Be red." in prompt_of(anna, "red")


def test_a_loop_over_context_equals_a_chat_and_is_cached(anna: Daemon) -> None:
    context, messages = [], []
    for question in ("What is 17 + 25?", "What is 1 + 2?", "What is 3 + 4?"):
        lines = post(anna, "/api/generate", model="red", prompt=question, context=context).text
        *parts, last = map(json.loads, lines.splitlines())
        messages.append({"role": "user", "content": question})
        expected = post(anna, "/tokenize", model="red", messages=messages).json()["tokens"]
        assert last["context"][: last["prompt_eval_count"]] == expected
        assert last["prompt_eval_cached_count"] >= len(context) - 2
        context = last["context"]
        messages.append({"role": "assistant", "content": "".join(p["response"] for p in parts)})
    assert "context" in post(anna, "/api/generate", model="red", prompt="a", context=[10**6]).text


def test_context_has_the_latest_system_prompt_and_no_stop_string(anna: Daemon) -> None:
    context = []
    for system in ("Be brief. Be kind.", "Be brief.", "Be kind.", "Be brief.", "Be brief."):
        body = {"prompt": "What is 17 + 25?", "system": system, "options": {"stop": ["2"]}}
        reply = post(anna, "/api/generate", model="red", context=context, stream=False, **body)
        context = reply.json()["context"]
    text = post(anna, "/detokenize", model="red", tokens=context).json()["prompt"]
    assert re.findall(r"Be (\w+)", text) == ["brief", "kind", "brief", "kind", "brief"]
    assert text.endswith(reply.json()["response"])
    assert not text.endswith("2")


def test_save_takes_an_answer_that_reasoned(anna: Daemon) -> None:
    messages = [*SUM, {"role": "assistant", "content": "42", "thinking": "Carry one."}]
    body = {"from": "red", "messages": messages, "parameters": {"num_gpu": 1}}
    assert "No effect in pxd: num_gpu" in post(anna, "/api/create", model="saved", **body).text
    assert "Carry" not in prompt_of(anna, "saved")


def test_each_pin_and_the_last_use_keep_their_names(anna: Daemon) -> None:
    def default() -> str:
        return post(anna, "/v1/chat/completions", messages=SUM, max_tokens=1).json()["model"]

    assert run(anna, "pin", "blue", "--only").startswith("Pinned blue.")
    run(anna, "pin", "red")
    assert (anna.status()["pinned"], default()) == (["blue", "red"], "blue")
    assert "shares its load with red" in run(anna, "stop", "blue")
    assert default() == "red"
    run(anna, "unpin", "red")
    chat(anna, "blue")
    assert default() == "blue"


def test_only_the_owners_apps_see_ollamas_models(tmp_path: Path, demo_gguf: str) -> None:
    store = tmp_path / "ollama"
    for name in ("pirate", "terse"):
        write_ollama(store, Path(demo_gguf), name, system=f"Be {name}.")
    write_ollama(store, Path(demo_gguf), "bare")
    environment = {"OLLAMA_MODELS": str(store)}
    node = Daemon(tmp_path, "anna", "--executor=auto", environment=environment, pins_demo=False)
    try:
        node.wait_status(lambda status: status["epoch"], "it has a plan")
        keys = create_key(node, "laura"), create_key(node, "ops", "--role", "admin")
        assert "pirate:latest" in get(node, "/api/tags").text
        shown = post(node, "/api/show", model="terse").json()
        assert (shown["system"], shown["model_info"]["qwen3.block_count"]) == ("Be terse.", 8)
        assert node.status()["private"] == []

        assert "Be pirate." in prompt_of(node, "pirate")
        assert "Be terse." in prompt_of(node, "terse")
        assert "Be " not in prompt_of(node, "bare")
        assert [model["name"] for model in node.status()["models"]] == ["pirate"]
        for key in keys:
            for path in (
                "/api/tags",
                "/api/ps",
                "/cluster/status",
                "/cluster/events",
                "/cluster/planning",
                "/metrics",
                "/page/cluster",
            ):
                text = get(node, path, key).raise_for_status().text
                assert "pirate" not in text, path
                assert "terse" not in text, path
        assert [chat(node, name, keys[0]).status_code for name in ("pirate", "terse")] == [404, 404]
        assert "pirate" not in chat(node, "pirat", keys[0]).text
        assert "pirate" in chat(node, "pirat").text
        assert "pirate" not in post(node, "/api/embed", model="pirat", input="a").text
        assert post(node, "/cluster/models/show", keys[1], model="terse").status_code == 404

        # The owner's use of Ollama's ben/demo takes nothing from a key to which that means demo.
        namesake = write_ollama(store, Path(demo_gguf), "namesake")
        (namesake.parents[2] / "ben").mkdir()
        namesake.parent.rename(namesake.parents[2] / "ben/demo")
        key = create_key(node, "ben", "--models", "ben/demo")
        assert chat(node, "ben/demo").json()["model"] == "ben/demo"
        assert chat(node, "ben/demo", key).json()["model"] == "demo"

        run(node, "pull", "terse")
        assert [chat(node, name, keys[0]).status_code for name in ("pirate", "terse")] == [404, 200]
        write_ollama(store, Path(demo_gguf), "terse", system="Be new.")
        assert "terse has changed in Ollama" in run(node, "list")
        run(node, "pull", "terse")
        assert "Be new." in prompt_of(node, "terse")
        assert "has changed" not in run(node, "list")

        run(node, "pin", "terse")
        run(node, "set", "bare", "--context", "512")
        assert "Be pirate." in prompt_of(node, "pirate")
        models = [(model["name"], model["context"]) for model in node.status()["models"]]
        assert [model for model in models if model[0] != "demo"] == [("terse", 512)]
        run(node, "rm", "terse")
        assert node.status()["pinned"] == []
        assert "Be pirate." in prompt_of(node, "pirate")
    finally:
        node.end()
