"""Which models are recommended for which machines."""

from itertools import groupby

import msgspec
import pytest

from pxd.admin.status import recommendations
from pxd.api_types.search import Recommendation
from pxd.cluster.records import Device, NodeRecord
from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.machine.memory_budget import GPU_MARGIN
from pxd.models.catalog import catalog
from pxd.planning.machines import find_machine
from tests.admin.status.machines import GIB, machine
from tests.serving.views import Member

pytestmark = pytest.mark.slow


def recommend(members: dict[str, Member]) -> list[Recommendation]:
    """The chat models."""
    return [each for each in recommendations.recommend(members) if not each.encoder]


def test_encoders_come_after_all_chat_models() -> None:
    found = recommendations.recommend({"a": machine("a", 16, 270.0)})
    assert [task for task, _ in groupby(each.encoder for each in found)] == [
        "",
        "embedding",
        "rerank",
    ]
    assert not any(each.missing or each.slow for each in found if each.encoder)


def test_models_that_fit_come_first_and_more_nodes_upgrade_top_choice() -> None:
    one = recommend({"a": machine("a", 16, 270.0)})
    fitting = [each for each in one if not each.missing]
    assert fitting == one[: len(fitting)], "then come those that do not fit"
    assert 3 < len(fitting) < len(one)
    assert all(each.size < 16 * GIB for each in fitting)
    text_only = [each for each in one if each.missing and not each.vision]
    assert all(each.missing >= each.size - 16 * GIB for each in text_only)
    two = recommend({"a": machine("a", 16, 270.0), "b": machine("b", 16, 270.0)})
    for_agents = {each.name for each in fitting if each.context >= 32_768}
    assert one[0].name in for_agents
    assert two[0].name not in for_agents, "two machines hold more"


@pytest.mark.parametrize(
    ("hardware", "expected"),
    [
        pytest.param("rtx-3060-12", ("qwen3.6:35b", "GGUF Q4", 16), id="experts-in-ram"),
        pytest.param("rtx-4090", ("qwen3.8:27b", "GGUF Q4", 8), id="8-bit-kv-before-3-bit-weights"),
        pytest.param("m4-pro-48", ("qwen3.6:35b", "MLX 4-bit", 16), id="dense-is-too-slow"),
    ],
)
def test_top_recommendation_has_expected_model_and_quantization_per_gpu(
    hardware: str, expected: tuple[str, str, int]
) -> None:
    first, *_ = recommend(
        {"a": Member(make_hypothetical_node("a", find_machine(hardware), ram_gib=64))}
    )
    assert (first.name, first.quantization, first.kv_bits) == expected
    assert first.context >= 65_536


@pytest.mark.parametrize(
    "machines", [("rtx-4070", "m4-24"), ("rtx-5070-ti", "m4-16")], ids="+".join
)
def test_slower_gpu_plus_mac_cluster_keeps_q4_recommendation(machines: tuple[str, ...]) -> None:
    nodes = (make_hypothetical_node(name, find_machine(name), ram_gib=32) for name in machines)
    models = {model.name: model for model in recommend({node.id: Member(node) for node in nodes})}
    assert models["qwen3.8:27b"].quantization == "GGUF Q4"
    assert models["qwen3.8:27b"].context >= 65_536


def test_mlx_on_linux_counts_only_without_another_engine() -> None:
    cpu = Device(executors=("mlx",), offer=8 * GIB, tflops=0.01, bandwidth=5.0)
    linux = Member(NodeRecord(id="a", name="a", devices=(cpu,)))
    alone = recommend({"a": linux})
    assert not alone[0].missing
    assert all(model.needs_faster_engine for model in alone)
    mac = machine("mac", 4, 100.0)
    assert recommend({"a": linux, "mac": mac}) == recommend({"mac": mac})
    assert not any(model.needs_faster_engine for model in recommend({"mac": mac}))


def test_without_machines_nothing_is_recommended() -> None:
    assert recommend({}) == []


def test_recommend_counts_only_memory_of_nodes_with_a_matching_executor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    [known] = [each for each in catalog() if each.name == "qwen3:8b"]
    only = msgspec.structs.replace(known.repositories[0], id="mlx/only", executors=("mlx",))
    entry = msgspec.structs.replace(known, repositories=[only])
    monkeypatch.setattr("pxd.admin.status.recommendations.catalog", lambda: [entry])
    card = machine("card", 64, 900.0, "torch")
    assert recommend({"card": card}) == []
    [found] = recommend({"card": card, "mac": machine("mac", 4, 100.0)})
    assert (found.repository, found.missing > 0) == ("mlx/only", True)


@pytest.mark.parametrize(
    ("name", "kind", "sizes"),
    [
        ("qwen3.6:27b", "cuda", [24]),
        ("gpt-oss:20b", "cuda", [24]),
        ("gpt-oss:20b", "metal", [16, 16]),
    ],
)
def test_recommended_context_is_at_least_32k_on_common_hardware(
    name: str, kind: str, sizes: list[int]
) -> None:
    members = {}
    for node, gib in zip("ab", sizes, strict=False):
        executor, memory = "llama.cpp" if kind == "cuda" else "mlx", gib * GIB
        # macOS lets the GPU of such a Mac use two thirds.
        offer = memory - GPU_MARGIN if kind == "cuda" else 2 * memory // 3
        device = Device(kind=kind, executors=(executor,), overhead=GIB, offer=offer)
        members[node] = Member(NodeRecord(id=node, name=node, devices=(device,)))
    [found] = [each for each in recommend(members) if each.name == name]
    assert found.context >= 32_768


def test_missing_memory_for_encoder_does_not_shrink_with_more_nodes() -> None:
    def missing(*names: str) -> dict[str, int]:
        found = recommendations.recommend({name: machine(name, 1, 270.0) for name in names})
        return {each.name: each.missing for each in found if each.encoder}

    assert any(missing("a").values())
    assert missing("a", "b", "c") == missing("a")
