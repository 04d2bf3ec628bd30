"""Searching a local stand-in for the hub. None of this ever ran against the real one."""

import json
from pathlib import Path

import pytest
from huggingface_hub import HfApi
from msgspec.structs import replace

from pxd.admin.status import search
from pxd.cluster.records import Device, NodeRecord
from pxd.store.importers.hub_search import HubModel
from tests.models.fake_hub import local_hub
from tests.serving.views import Member

GIB = 1 << 30
DEVICE = Device(memory=8 * GIB, offer=8 * GIB, tflops=1, bandwidth=50, executors=("torch",))
MEMBERS = {"a": Member(NodeRecord(id="a", name="a", devices=(DEVICE,), seniority=1))}
LLAMA = {"model_type": "llama", "num_hidden_layers": 4, "hidden_size": 256, "vocab_size": 1000}
LLAMA |= {"num_attention_heads": 4, "intermediate_size": 512, "max_position_embeddings": 4096}


def test_each_result_says_whether_it_runs_and_fits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    weights = {"model.safetensors": GIB}
    repositories = {
        "small": (LLAMA, weights),
        "large": (LLAMA, {"model-1.safetensors": 9 * GIB, "model-2.safetensors": 9 * GIB}),
        "olmo": (LLAMA | {"model_type": "olmo2"}, weights),
        "exl": (LLAMA | {"quantization_config": {"quant_method": "exl3"}}, weights),
        "new": ({"model_type": "unheard_of"}, weights),
        "pickle": (LLAMA, {"pytorch_model.bin": GIB}),
        "gguf": ({}, {"m-Q8_0.gguf": 9 * GIB, "m-Q4_K_M.gguf": GIB}),
    }
    for name, (config, files) in repositories.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.json").write_text(json.dumps(config))
        for file, size in files.items():
            with (tmp_path / name / file).open("wb") as sparse:
                sparse.truncate(size)
    monkeypatch.setattr(search, "recommend", lambda *_: [])
    with local_hub({f"acme/{name}": tmp_path / name for name in repositories}, monkeypatch) as hub:
        result = search.search_models("ac me", 7, MEMBERS)
        list(HfApi().list_models(search="ac me", sort="downloads", limit=7))
        HfApi().model_info("acme/small", files_metadata=True)
    assert {each.lower() for each in hub.paths[-2:]} <= {each.lower() for each in hub.paths[:-2]}
    assert {
        each.name: (each.runs, each.missing and each.missing // (4 * GIB), each.context)
        for each in result.models
    } == {
        "acme/small": ("yes", 0, 4096),
        "acme/large": ("yes", 2, 0),
        "acme/olmo": ("untested", 0, 4096),
        "acme/exl": ("no", None, 0),
        "acme/new": ("no", None, 0),
        "acme/pickle": ("no", None, 0),
        "acme/gguf:Q4_K_M": ("yes", 0, 0),
    }


@pytest.mark.parametrize(
    ("config", "limits", "obstacle"),
    [
        pytest.param({}, {"free_disk_bytes": GIB // 2}, "512 MiB more free disk", id="disk"),
        pytest.param(LLAMA, {"max_layers": 3}, "limited to 3 by `--max-layers`", id="max-layers"),
        pytest.param({}, {"max_layers": 3}, "", id="unknown-layers"),
    ],
)
def test_result_is_not_said_to_fit_beyond_a_limit(
    config: dict, limits: dict, obstacle: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = HubModel(name="acme/model", downloads=1, size=GIB, config=config)
    monkeypatch.setattr(search, "recommend", lambda *_: [])
    monkeypatch.setattr(search, "search_hub", lambda *_: [model])
    members = {"a": Member(replace(MEMBERS["a"].record, **limits))}
    [found] = search.search_models("model", 1, members).models
    assert found.missing is None
    assert obstacle in found.obstacle


def test_search_falls_back_to_catalog_when_hub_is_unreachable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", "http://user:secret@127.0.0.1:1")
    result = search.search_models("Qwen3 coder", 5, MEMBERS)
    assert {each.name for each in result.models} == {"qwen3-coder:30b", "qwen3-coder:480b"}
    assert result.error.startswith("cannot search Hugging Face: ")
    assert "secret" not in result.error
    found = search.search_models("coder", 5, MEMBERS).models
    assert found == result.models, "and no cross-encoder"
    names = {model.name for model in search.search_models("4b", 50, MEMBERS).models}
    assert "qwen3:4b" in names
    assert "mistral-small:24b" not in names
