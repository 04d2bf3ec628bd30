"""`pxd plan` for programs: its JSON against the public vectors, and the live cluster."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from pxd.admin.status.planner_inputs import Planning
from pxd.api_types.stored import StoredModel
from pxd.cluster.former_members import make_former_member
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.records import Device, NodeRecord
from pxd.control.predict import make_idle_snapshot
from pxd.control.snapshot import Snapshot
from pxd.models import DEMO_DIRECTORY
from pxd.planning.model import CLASSIC_RATIOS, ModelCost
from tests.admin.status.machines import machine
from tests.api.fakes import LiveServer, live_server
from tests.cli.tools import pxd, run
from tests.serving.views import Member

VECTORS: dict[str, Any] = json.loads(
    (Path(__file__).parents[1] / "data/plan_vectors.json").read_text()
)
RATIOS = (VECTORS["param_ratio"], VECTORS["kv_ratio"])

Plan = Callable[..., dict[str, Any]]
Ranges = list[list[int]]


@pytest.fixture
def plan(tmp_path: Path) -> Plan:
    """Plans the vectors' model of so many layers for their GPUs, named a, b, c and so on."""

    def run_plan(
        layers: int,
        gpus: list[str],
        *options: str,
        ratios: tuple[float, float] = RATIOS,
        **more: object,
    ) -> dict[str, Any]:
        nodes = [
            {"id": node, **VECTORS["gpus"][gpu]}
            for node, gpu in zip("abcdefgh", gpus, strict=False)
        ]
        (tmp_path / "cluster.json").write_text(json.dumps({"nodes": nodes, **more}))
        (tmp_path / "model.json").write_text(json.dumps(VECTORS["model"] | {"num_layers": layers}))
        weights, kv = ratios
        result = pxd(
            *("plan", str(tmp_path / "model.json")),
            *("--cluster", str(tmp_path / "cluster.json")),
            *("--param-ratio", str(weights), "--kv-ratio", str(kv), "--json", *options),
        )
        assert result.stderr == ""
        report: dict[str, Any] = json.loads(result.stdout)
        assert result.exit_code == (1 if report["reason"] else 0)
        return report

    return run_plan


def ranges(report: dict[str, Any]) -> Ranges:
    return [[s["start"], s["end"]] for pipeline in report["pipelines"] for s in pipeline]


def counts(report: dict[str, Any]) -> list[int]:
    return sorted(end - start for start, end in ranges(report))


@pytest.mark.parametrize("gpu", VECTORS["capacities"])
def test_layer_capacities_match_the_reference_vectors(plan: Plan, gpu: str) -> None:
    (node,) = plan(8, [gpu])["nodes"]
    assert node["capacity"] == VECTORS["capacities"][gpu]


def test_layer_capacities_depend_on_param_ratio_but_not_kv_ratio(plan: Plan) -> None:
    nodes = plan(8, list(VECTORS["capacities"]), ratios=(0.65, 0.25))["nodes"]
    assert [node["capacity"]["plain"] for node in nodes] == [17, 8, 6, 5]
    assert [node["capacity"]["embed+lm_head"] for node in nodes] == [16, 7, 6, 4]
    other = plan(8, list(VECTORS["capacities"]), ratios=(0.65, 0.1))["nodes"]
    assert [node["capacity"] for node in other] == [node["capacity"] for node in nodes]


@pytest.mark.parametrize("case", VECTORS["water_filling"], ids=lambda case: str(case["layers"]))
def test_water_filling_layer_counts_match_the_reference_vectors(
    plan: Plan, case: dict[str, Any]
) -> None:
    gpus = sorted(case["gpus"], key=lambda gpu: -VECTORS["gpus"][gpu]["memory_gb"])
    order = list("abcde"[: len(gpus)])
    report = plan(case["layers"], gpus, water_fill_only=order)
    (pipeline,) = report["pipelines"]
    assert [stage["node"] for stage in pipeline] == order
    assert counts(report) == sorted(case["counts"])
    assert report["leftovers"] == []


@pytest.mark.parametrize(
    "case", VECTORS["allocators"], ids=lambda c: f"{c['layers']}-{c['strategy']}"
)
def test_allocator_layer_ranges_match_the_reference_vectors(
    plan: Plan, case: dict[str, Any]
) -> None:
    report = plan(case["layers"], case["gpus"], "--strategy", case["strategy"])
    assert sorted(ranges(report)) == sorted(case["ranges"])
    used = {stage["node"] for pipeline in report["pipelines"] for stage in pipeline}
    spare = {leftover["node"] for leftover in report["leftovers"]}
    assert used | spare == set("abcdefgh"[: len(case["gpus"])])
    assert not used & spare


@pytest.mark.parametrize(
    "case", VECTORS["with_leftovers"], ids=lambda c: f"{c['layers']}-{c['strategy']}"
)
def test_allocators_with_leftover_nodes_match_the_reference_vectors(
    plan: Plan, case: dict[str, Any]
) -> None:
    report = plan(case["layers"], case["gpus"], "--strategy", case["strategy"])
    expected = case["expected"]
    found = ranges(report)
    if "ranges" in expected:
        assert sorted(found) == sorted(expected["ranges"])
    if "sum_of_layers" in expected:
        assert sum(counts(report)) == expected["sum_of_layers"]
        assert len(found) >= expected["min_assigned_nodes"]
    if "node_list_len" in expected:
        named = [stage["node"] for pipeline in report["pipelines"] for stage in pipeline]
        named += [leftover["node"] for leftover in report["leftovers"]]
        assert sorted(named) == list("abc"[: expected["node_list_len"]])


@pytest.mark.parametrize("strategy", ["auto", "greedy", "dp"])
def test_custom_ratios_give_contiguous_pipelines_within_capacity(plan: Plan, strategy: str) -> None:
    gpus = ["a100-80g", "rtx5090", "rtx5090", "rtx4090", "rtx4090"]
    report = plan(14, gpus, "--strategy", strategy, ratios=(0.65, 0.25))
    nodes = {node["id"]: node["capacity"] for node in report["nodes"]}
    assert report["pipelines"], "the large card alone holds as many layers now"
    for pipeline in report["pipelines"]:
        assert [stage["start"] for stage in pipeline[1:]] == [s["end"] for s in pipeline[:-1]]
        assert (pipeline[0]["start"], pipeline[-1]["end"]) == (0, 14)
        for place, stage in enumerate(pipeline):
            ends = ["embed"] * (place == 0) + ["lm_head"] * (place == len(pipeline) - 1)
            budget = nodes[stage["node"]]["+".join(ends) or "plain"]
            assert stage["end"] - stage["start"] <= budget


def test_auto_predicts_at_least_as_much_as_the_classic_allocators(plan: Plan) -> None:
    gpus = ["a100-80g", "a100-80g", "a100-40g", "a100-40g", "rtx4090", "rtx4090"]
    objectives = {
        strategy: plan(22, gpus, "--strategy", strategy)["predicted"]["objective"]
        for strategy in ("auto", "greedy", "dp")
    }
    assert objectives["auto"] >= max(objectives.values())


def test_json_report_has_settings_pipelines_predictions_and_memory(plan: Plan) -> None:
    report = plan(7, ["rtx4090", "rtx5090", "rtx4090"], rtt_ms={"a": {"b": 3.0}})
    assert report["reason"] is None
    assert report["missing_gib"] is None
    assert report["settings"] == {
        "strategy": "auto",
        "kv_bits": 16,
        "param_ratio": 0.5,
        "kv_ratio": 0.3,
        "prompt_tokens": 1024,
        "output_tokens": 256,
    }
    (pipeline,) = report["pipelines"]
    assert all(stage.keys() == {"node", "start", "end"} for stage in pipeline)
    predicted = report["predicted"]
    (metrics,) = predicted["pipelines"]
    assert predicted["tokens_per_s"] == metrics["tokens_per_s"] > 0
    assert metrics["ttft_ms"] > metrics["token_ms"] > 0
    assert metrics["requests"] >= 1
    assert metrics["bottleneck"] in {stage["node"] for stage in pipeline}
    assert [stage["node"] for stage in metrics["stages"]] == [stage["node"] for stage in pipeline]
    assert all(
        stage["decode_ms"] > 0 and stage["prefill_ms"] > 0 and stage["hop_ms"] >= 0
        for stage in metrics["stages"]
    )
    by_id = {node["id"]: node for node in report["nodes"]}
    assert by_id["a"]["memory_gib"] == 24
    assert by_id["a"]["weight_gib"] == 12
    assert by_id["a"]["kv_gib"] == pytest.approx(7.2)
    for stage in pipeline:
        node = by_id[stage["node"]]
        assert node["kv_gib"] < node["used_gib"] <= node["weight_gib"] + node["kv_gib"]


def test_unusable_leftover_node_has_no_layer_range(plan: Plan) -> None:
    """A stage of the large card holds more than the small one could."""
    report = plan(13, ["a100-80g", "a100-80g", "rtx4090"], "--strategy", "greedy")
    (leftover,) = report["leftovers"]
    assert leftover == {"node": "c", "start": None, "end": None}


def test_too_small_cluster_reports_missing_gib_and_what_if_machines_that_fit(plan: Plan) -> None:
    report = plan(12, ["rtx4090", "rtx4090"], "--what-if", "A100 80GB", "--what-if", "t4")
    assert report["pipelines"] == []
    assert report["predicted"] == {
        "session_s": None,
        "tokens_per_s": 0,
        "objective": 0,
        "pipelines": [],
    }
    assert {leftover["node"] for leftover in report["leftovers"]} == {"a", "b"}
    assert "GiB more memory" in report["reason"]
    needed = (12 * 3211591680 + 2 * 1158266880) / 0.5 / 2**30
    assert report["missing_gib"] == pytest.approx(needed - 48)
    by_machine = {each["machine"]: each for each in report["one_more"]["candidates"]}
    assert by_machine["a100-80"]["fits"]
    assert by_machine["a100-80"]["helps"]
    assert not by_machine["t4"]["fits"]
    assert by_machine["t4"]["missing_gib"] == pytest.approx(needed - 48 - 16)


def test_only_what_if_machines_are_ranked_by_session_time(plan: Plan) -> None:
    nodes = ["rtx4090", "rtx5090", "rtx4090"]
    assert plan(7, nodes)["one_more"] is None
    candidates = plan(7, nodes, "--what-if", "t4", "--what-if", "h200")["one_more"]["candidates"]
    assert [candidate["machine"] for candidate in candidates] == ["h200", "t4"]
    assert candidates[0]["helps"]


def test_one_more_is_skipped_above_64_machines(tmp_path: Path) -> None:
    path = tmp_path / "cluster.json"
    path.write_text('{"nodes": [{"id": "a", "machine": "m1-8", "count": 65}]}')
    result = pxd("plan", "demo", "--cluster", str(path), "--what-if", "t4", "--json")
    report = json.loads(result.stdout)
    assert len(report["nodes"]) == 65
    assert report["one_more"]["candidates"] == []
    assert "64 machines" in report["one_more"]["skipped"]


def test_water_fill_only_with_too_little_memory_reports_missing_gib(plan: Plan) -> None:
    report = plan(12, ["a100-80g", "rtx4090", "rtx4090"], water_fill_only=["b", "c"])
    assert report["pipelines"] == []
    assert "GiB more memory" in report["reason"]
    assert report["missing_gib"] > 0


def test_water_fill_only_blames_the_order_if_total_memory_suffices(tmp_path: Path) -> None:
    """Only the larger node can hold `lm_head` beside its layers."""
    config = {
        "hidden_dim": 1024,
        "intermediate_dim": 4096,
        "num_attention_heads": 16,
        "num_kv_heads": 16,
        "vocab_size": 400_000,
        "num_layers": 4,
    }
    (tmp_path / "model.json").write_text(json.dumps(config))
    nodes = [
        {"id": name, "tflops_fp16": 10, "memory_gib": memory, "memory_bandwidth_gbps": 100}
        for name, memory in (("small", 0.5), ("large", 4))
    ]
    found = {}
    for order in (["large"], ["small", "large"]):
        path = tmp_path / "cluster.json"
        path.write_text(json.dumps({"nodes": nodes, "water_fill_only": order}))
        result = pxd(*("plan", str(tmp_path / "model.json"), "--cluster", str(path), "--json"))
        report = json.loads(result.stdout)
        found[tuple(order)] = (result.exit_code, report["reason"], report["missing_gib"])
    assert found["large",] == (0, None, None)
    code, reason, missing = found["small", "large"]
    assert code == 1
    assert reason == "the machines of water_fill_only cannot hold the model in this order"
    assert missing == 0


def test_the_order_of_nodes_in_the_file_changes_nothing(plan: Plan) -> None:
    gpus = ["a100-80g", "rtx5090", "rtx4090", "rtx4090"]
    first, second = plan(14, gpus), plan(14, gpus[::-1])
    assert first["predicted"]["objective"] == second["predicted"]["objective"]
    assert sorted(ranges(first)) == sorted(ranges(second))


@pytest.mark.parametrize("model", ["demo", "directory", "config"])
def test_model_option_accepts_demo_a_directory_or_config_json(model: str, tmp_path: Path) -> None:
    names = {"directory": str(DEMO_DIRECTORY), "config": str(DEMO_DIRECTORY / "config.json")}
    path = tmp_path / "cluster.json"
    path.write_text('{"nodes": [{"id": "a", "machine": "m1-8"}]}')
    result = pxd("plan", names.get(model, model), "--cluster", str(path), "--json")
    report = json.loads(result.stdout)
    assert report["pipelines"] == [[{"node": "a", "start": 0, "end": report["model"]["layers"]}]]


ANNA, BEN = "12D3KooWAnna", "12D3KooWBenn"


@pytest.fixture
def live() -> Planning:
    layers = 4
    model = ModelCost(
        layer_bytes=(1 << 30,) * layers,
        embedding_bytes=1 << 28,
        lm_head_bytes=1 << 28,
        tied=False,
        kv_bytes_per_token=(4096,) * layers,
        splits=(1, 2, 3),
        layer_flops=(1 << 30,) * layers,
        hidden_size=1024,
    )
    return Planning(idle_home("anna", "ben"), "big", ModelSpec.from_costs(model, None))


def idle_home(first_name: str, second_name: str) -> Snapshot:
    fast = Device(offer=4 << 30, tflops=4.0, bandwidth=100.0)
    slow = Device(offer=4 << 30, tflops=2.0, bandwidth=80.0)
    members = {
        ANNA: Member(NodeRecord(id=ANNA, name=first_name, devices=(fast,))),
        BEN: Member(NodeRecord(id=BEN, name=second_name, devices=(slow,), max_layers=2)),
    }
    return make_idle_snapshot(None, members, SettingsTable())


@pytest.fixture
def server(live: Planning) -> Any:
    with live_server() as server:
        server.daemon.plans = Planning(live.idle)
        server.daemon.other_plans[""] = live
        yield server


def test_live_plan_uses_the_daemons_model_nodes_and_max_layers(server: LiveServer) -> None:
    report = json.loads(pxd("plan", "--node", server.url, "--json").stdout)
    assert report["model"]["name"] == "big"
    assert {stage["node"] for stage in report["pipelines"][0]} == {ANNA, BEN}
    assert report["nodes"][1]["capacity"]["plain"] == 2, "no more than --max-layers of the node"


def test_live_plan_text_shows_node_names_instead_of_peer_ids(server: LiveServer) -> None:
    result = pxd("plan", "--node", server.url, "--what-if", "m1-16")
    assert result.exit_code == 0
    assert "big  4 layers, 4.5 GiB of weights" in result.stdout
    assert re.search(r"^  anna .* \d(–\d)? ", result.stdout, re.MULTILINE)
    assert "12D3KooW" not in result.stdout


def test_live_plan_names_a_sleeper(server: LiveServer, live: Planning) -> None:
    asleep = make_former_member(machine("laptop", 16, 270.0).record, "dead", 0, 0.0)
    server.daemon.other_plans[""] = msgspec.structs.replace(live, absent=[asleep])
    text = pxd("plan", "--node", server.url).stdout
    assert "planned without laptop (offline)" in text
    assert "laptop" in json.loads(pxd("plan", "--node", server.url, "--json").stdout)["absent"]


def test_nodes_of_one_name_get_unique_names(server: LiveServer, live: Planning) -> None:
    server.daemon.other_plans[""] = msgspec.structs.replace(live, idle=idle_home("mac", "mac"))
    text = pxd("plan", "--node", server.url).stdout
    assert "mac~WAnna" in text
    assert "mac~WBenn" in text


def test_live_plan_requires_a_model_if_none_is_loaded(server: LiveServer) -> None:
    idle = make_idle_snapshot(None, {"a": machine("a", 16, 270.0)}, SettingsTable())
    server.daemon.plans = Planning(idle)
    server.daemon.other_plans.clear()
    assert "no model is loaded" in pxd("plan", "--node", server.url).stderr
    named = pxd("plan", "--node", server.url, "qwen3:8b")
    assert (named.exit_code, "36 layers" in named.stdout) == (0, True)


def test_model_option_overrides_the_loaded_model_in_a_live_plan(server: LiveServer) -> None:
    report = json.loads(pxd("plan", "--node", server.url, "demo", "--json").stdout)
    assert report["model"]["name"] == "demo"
    assert report["pipelines"] == [[{"node": ANNA, "start": 0, "end": 8}]]


def test_model_option_accepts_a_stored_models_name(server: LiveServer) -> None:
    stored = [StoredModel(name="mine", source=str(DEMO_DIRECTORY))]
    server.daemon.cluster = msgspec.structs.replace(server.daemon.cluster, stored=stored)
    assert "mine  8 layers" in pxd("plan", "--node", server.url, "mine").stdout


def test_model_stored_on_another_machine_is_planned_via_the_daemon(
    server: LiveServer, live: Planning
) -> None:
    stored = [StoredModel(name="mine", source="/elsewhere/mine.gguf")]
    server.daemon.cluster = msgspec.structs.replace(server.daemon.cluster, stored=stored)
    server.daemon.other_plans["mine"] = msgspec.structs.replace(live, model="mine")
    assert "mine  4 layers" in pxd("plan", "--node", server.url, "mine").stdout


def test_plan_exits_1_if_the_daemon_has_no_plan_inputs(server: LiveServer) -> None:
    server.daemon.other_plans[""] = None
    result = pxd("plan", "--node", server.url)
    assert (result.exit_code, result.stdout) == (1, "")
    assert result.stderr.count("\n") == 1


def test_plan_without_a_daemon_says_pxd_is_not_running() -> None:
    result = pxd("plan")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "pxd is not running" in result.stderr


def test_machines_option_lists_the_hardware_catalog() -> None:
    text = pxd("plan", "--machines").stdout
    assert "\nrtx-4090 " in text
    assert "GB/s" in text
    machines = json.loads(pxd("plan", "--machines", "--json").stdout)
    assert len(machines) == text.count("\n") - 1
    assert machines[0].keys() >= {"name", "tflops", "memory_gib", "bandwidth", "source"}


@pytest.mark.slow
def test_ascii_pipe_gets_ascii_output_and_no_color(tmp_path: Path) -> None:
    path = tmp_path / "cluster.json"
    path.write_text('{"nodes": [{"id": "a", "machine": "m1-8"}]}')
    result = run("plan", "demo", "--cluster", str(path), PYTHONIOENCODING="ascii")
    assert result.returncode == 0
    assert result.stderr == ""
    assert "\x1b" not in result.stdout
    assert "1-8" in result.stdout


def test_help_states_default_ratios_and_units() -> None:
    text = " ".join(pxd("plan", "--help").stdout.replace("│", "").split())
    assert f"Default: {CLASSIC_RATIOS.weight_share:g}" in text
    assert f"Default: {CLASSIC_RATIOS.kv_share:g}" in text
    assert "gigabytes per second" in text
    assert "the memory that an idle machine would" in text


@pytest.mark.parametrize(("context", "tokens"), [("auto", 8192), ("8k", 8192), ("16k", 16384)])
def test_context_option_is_shown_with_a_note_if_above_the_models_maximum(
    tmp_path: Path, context: str, tokens: int
) -> None:
    config = json.loads((DEMO_DIRECTORY / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps(config | {"max_position_embeddings": 8192}))
    node = {
        "id": "a",
        "device": "mlx",
        "memory_gib": 2,
        "tflops_fp16": 1,
        "memory_bandwidth_gbps": 10,
    }
    (tmp_path / "cluster.json").write_text(json.dumps({"nodes": [node]}))
    shown = pxd(
        *("plan", str(tmp_path / "config.json")),
        *("--cluster", str(tmp_path / "cluster.json"), "--context", context),
    ).stdout
    assert f"context of {tokens:,} tokens" in shown
    assert ("the model's own context is 8,192 tokens" in shown) == (tokens > 8192)
    assert re.search(r" [\d.]+ of 1\.50? GiB", shown)


def test_what_if_says_that_a_faster_machine_would_shorten_the_context(tmp_path: Path) -> None:
    file = tmp_path / "home.json"
    file.write_text(json.dumps({"nodes": [{"id": "nas", "ram_gib": 64}]}))
    shown = pxd("plan", "qwen3:8b", "--cluster", str(file), "--what-if", "rtx-4060").stdout
    assert "faster, but with a context of only" in shown


def test_mixed_cluster_plan_picks_gguf_files_and_rates_what_if_machines(tmp_path: Path) -> None:
    nodes = [
        {"id": "pc", "machine": "rtx-3060", "ram_gib": 64},
        {"id": "mac", "machine": "m4-16"},
        {"id": "nas", "ram_gib": 32},
    ]
    file = tmp_path / "home.json"
    file.write_text(json.dumps({"nodes": nodes}))
    command = "plan", "qwen3.6:35b", "--cluster", str(file)
    report = json.loads(pxd(*command, "--json").stdout)
    assert report["model"]["files"] == "unsloth/Qwen3.6-35B-A3B-MTP-GGUF:UD-Q4_K_XL"
    assert [round(node["memory_gib"]) for node in report["nodes"]] == [11, 48, 12, 24]
    assert report["predicted"]["session_s"] == pytest.approx(250, rel=0.1)
    text = pxd(*command, "--what-if", "m4-24", "--what-if", "rtx-5090").stdout
    assert "not needed for one conversation: mac and nas" in text
    assert re.search(r"m4-24 +would not help", text)
    assert re.search(r"rtx-5090 +helps: \d\d s for a session", text)


def test_unequal_cards_of_one_machine_are_planned_separately(tmp_path: Path) -> None:
    file = tmp_path / "home.json"
    file.write_text('{"nodes": [{"id": "pc", "machine": ["rtx-3060", "rtx-4060"], "ram_gib": 32}]}')
    report = json.loads(pxd("plan", "qwen3:8b", "--cluster", str(file), "--json").stdout)
    assert [round(node["memory_gib"]) for node in report["nodes"]] == [11, 7, 24]
