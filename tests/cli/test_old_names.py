"""Renamed options and status fields keep working under their old names."""

import json
from pathlib import Path

import httpx
from msgspec.structs import replace

from pxd.views.status_types import PipelineMetrics
from tests.api.fakes import LiveServer

from .test_start import FakeNode, node  # noqa: F401
from .tools import pxd


def test_an_old_flag_works_but_is_not_in_the_help(node: FakeNode) -> None:  # noqa: F811
    for size, arguments in ((2, ["--kv-tier", "2"]), (3, ["--kv-tier=3"])):
        assert pxd("start", *arguments).exit_code == 0
        assert node.settings is not None
        assert node.settings.kv_offload == size
    assert "kv-tier" not in pxd("start", "--help").stdout


def test_an_old_config_key_is_read_and_replaced(
    node: FakeNode,  # noqa: F811
    default_instance: Path,
) -> None:
    config = default_instance / "config.toml"
    config.write_text("kv-tier = 2.0\n")
    assert pxd("start").exit_code == 0
    assert node.settings is not None
    assert node.settings.kv_offload == 2
    assert pxd("config", "kv-tier", "3").exit_code == 0
    assert config.read_text() == "kv-offload = 3.0\n"
    config.write_text("kv-tier = 2.0\n")
    assert pxd("config", "kv-offload", "--unset").exit_code == 0
    assert config.read_text() == ""


def test_the_status_has_old_fields_beside_the_new(server: LiveServer) -> None:
    status = server.daemon.cluster
    server.daemon.cluster = replace(
        status,
        inspecting="other: reading it",
        nodes=[replace(status.nodes[0], quarantined=["demo"])],
        models=[replace(status.models[0], warning="noise", metrics=[PipelineMetrics()])],
    )
    found = httpx.get(f"{server.url}/cluster/status").json()
    assert found["looking"] == found["inspecting"] == "other: reading it"
    assert found["nodes"][0]["unfit"] == found["nodes"][0]["quarantined"] == ["demo"]
    [model] = found["models"]
    assert model["doubt"] == model["warning"] == "noise"
    assert model["figures"] == model["metrics"] == [{"predicted": None, "measured": None}]
    assert json.loads(pxd("status", "--json", "--node", server.url).stdout) == found
    listed = pxd("models", "list", "--json", "--node", server.url)
    assert json.loads(listed.stdout)["models"] == [model]
