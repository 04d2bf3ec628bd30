"""The lists of models, in which each client looks for other fields."""

import os
import shutil
from datetime import UTC, datetime
from pathlib import Path

import anthropic
import httpx
import ollama
import openai
import pytest
from msgspec.structs import replace

from pxd.api_types.stored import StoredModel
from pxd.models import DEMO_DIRECTORY
from pxd.models.describe import describe_files
from pxd.store.disk.details import read_details
from pxd.views.chat_models import chat_model_states
from tests.api.fakes import LiveServer

CAPABILITIES = ["completion", "tools"]


def test_every_dialect_reports_the_models_context_length(server: LiveServer) -> None:
    [listed] = openai.OpenAI(base_url=f"{server.url}/v1", api_key="x").models.list().data
    fields = listed.to_dict()
    for name in ("context_length", "context_window", "max_model_len"):
        assert fields[name] == 2048
    assert (listed.id, fields["capabilities"]) == ("demo", CAPABILITIES)
    [told] = anthropic.Anthropic(base_url=server.url, api_key="x").models.list().data
    assert (told.display_name, told.max_input_tokens) == ("demo", 2048)
    shown = ollama.Client(server.url).show("demo")
    assert (shown.modelinfo, shown.capabilities) == (
        {"general.architecture": "pxd", "pxd.context_length": 2048},
        CAPABILITIES,
    )


@pytest.mark.parametrize("sees", [False, True])
def test_every_dialect_reports_whether_a_model_supports_images(
    server: LiveServer, sees: bool
) -> None:
    status = server.daemon.cluster
    model = replace(status.models[0], capabilities=CAPABILITIES + ["vision"] * sees)
    server.daemon.cluster = replace(status, models=[model])
    url = f"{server.url}/v1/models/demo"
    assert ("image" in httpx.get(url).json()["architecture"]["input_modalities"]) == sees
    told = httpx.get(url, headers={"anthropic-version": "2023-06-01"}).json()
    assert anthropic.types.ModelInfo.model_validate(told).capabilities.image_input.supported == sees
    assert ("vision" in ollama.Client(server.url).show("demo").capabilities) == sees


@pytest.mark.parametrize("inserts", [False, True])
def test_ollama_show_template_has_suffix_only_with_insert_capability(
    server: LiveServer, inserts: bool
) -> None:
    status = server.daemon.cluster
    model = replace(status.models[0], capabilities=["completion"] + ["insert"] * inserts)
    server.daemon.cluster = replace(status, models=[model])
    assert (".Suffix" in (ollama.Client(server.url).show("demo").template or "")) == inserts


def test_ollamas_clients_get_digest_date_and_details(server: LiveServer, tmp_path: Path) -> None:
    os.utime(shutil.copytree(DEMO_DIRECTORY, tmp_path / "demo") / "config.json", (0, 86400))
    details = read_details(tmp_path / "demo", describe_files(tmp_path / "demo"))
    stored = StoredModel(name="demo", complete=True, details=details)
    server.daemon.cluster = replace(server.daemon.cluster, stored=[stored])
    client = ollama.Client(server.url)
    [listed], [loaded] = client.list().models, client.ps().models
    assert (len(listed.digest), loaded.digest) == (64, listed.digest)
    assert listed.modified_at == datetime(1970, 1, 2, tzinfo=UTC)
    shown = listed.details
    assert (shown.family, shown.parameter_size, shown.quantization_level) == (
        "qwen3",
        "1.28M",
        "BF16",
    )
    assert client.show("demo").modelinfo[f"{shown.family}.context_length"] == 2048


def test_default_model_stays_first_while_its_machine_is_off(server: LiveServer) -> None:
    status = replace(server.daemon.cluster, default_model="big", offline_models={"big": "ben"})
    server.daemon.cluster = status
    listed = openai.OpenAI(base_url=f"{server.url}/v1", api_key="x").models.list().data
    assert [model.id for model in listed] == ["big", "demo"]
    assert [model.model for model in ollama.Client(server.url).list().models] == [
        "big:latest",
        "demo:latest",
    ]
    assert list(chat_model_states(status)) == ["big", "demo"]


def test_a_model_without_a_pipeline_has_no_context(server: LiveServer) -> None:
    status = server.daemon.cluster
    waiting = replace(status.models[0], state="waiting", pipelines=[], context=0)
    server.daemon.cluster = replace(status, models=[waiting])
    [told] = anthropic.Anthropic(base_url=server.url, api_key="x").models.list().data
    assert told.max_input_tokens is None
    assert ollama.Client(server.url).show("demo").modelinfo == {"general.architecture": "pxd"}
    assert ollama.Client(server.url).ps().models == []


@pytest.mark.parametrize(
    ("name", "status"), [("DEMO:latest", 200), ("demo", 200), ("gpt-4o", 404), ("a/b/demo", 404)]
)
def test_get_model_ignores_case_and_latest_tag_but_rejects_other_names(
    server: LiveServer, name: str, status: int
) -> None:
    answer = httpx.get(f"{server.url}/v1/models/{name}")
    assert answer.status_code == status
    assert "demo" in answer.text


def test_aliases_are_listed_and_ollama_show_has_effective_settings(server: LiveServer) -> None:
    view, client = server.daemon.replicated_state.view, ollama.Client(server.url)
    values = {"system": "Be brief.", "top_k": 5, "max_tokens": 9, "stop": ("\n", "END")}
    view.model_settings = view.model_settings.with_changes(
        1, "demo", values, {"a": "demo", "b": "gone"}
    )
    assert [model.model for model in client.list().models] == ["demo:latest", "a:latest"]
    assert [model.model for model in client.ps().models] == ["demo:latest"]
    listed = httpx.get(f"{server.url}/v1/models").json()["data"]
    assert [(each["id"], each["alias_of"]) for each in listed] == [("demo", None), ("a", "demo")]
    shown = httpx.post(f"{server.url}/api/show", json={"model": "a:latest"}).json()
    words = [
        "temperature",
        "0.6",
        "top_k",
        "5",
        "num_predict",
        "9",
        "stop",
        '"\\n"',
        "stop",
        '"END"',
    ]
    assert (shown["system"], shown["parameters"].split()) == ("Be brief.", words)
