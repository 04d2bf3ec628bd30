"""Short names of models, and the configurations from which their sizes follow."""

from typing import Any

import pytest

from pxd.cluster.records import Device, NodeRecord
from pxd.models.catalogue import (
    CatalogueEntry,
    Repository,
    StoredCost,
    asked_for,
    catalogue,
    repository_of,
)
from pxd.planning.cost.config import cost_from_config

PUBLISHED = {
    "glm-5.2": 744,
    "glm-5.1": 744,
    "kimi-k2.5": 1026,
    "kimi-k2": 1026,
    "qwen3.5:397b": 397,
    "minimax-m2.7": 229,
    "deepseek-v3.1": 671,
    "qwen3-coder:480b": 480,
    "qwen3.5:122b": 122,
    "gemma4:31b": 30.7,
    "gemma4:26b": 25.2,
    "glm-4.7-flash": 30,
    "nemotron-3-nano:30b": 31.6,
    "llama3.3:70b": 70.6,
    "llama3.1:8b": 8.03,
    "mistral-small:24b": 23.6,
    "gpt-oss:120b": 116.8,
    "qwen3.6:27b": 27,
    "qwen3.6:35b": 35,
    "qwen3-coder:30b": 30.5,
    "gpt-oss:20b": 20.9,
    "qwen3.5:9b": 9,
    "qwen3:8b": 8.19,
    "qwen3:4b": 4.02,
    "qwen3:0.6b": 0.596,
    "smolvlm:256m": 0.256 - 0.093,  # without its vision encoder
    "smollm2:135m": 0.135,
    "snowflake-arctic-embed2": 0.568,
    "gte-modernbert": 0.149,
    "mxbai-embed-large": 0.335,
    "nomic-embed-text": 0.137,
    "all-minilm": 0.0227,
    "bge-reranker-v2-m3": 0.568,
    "gte-reranker-modernbert": 0.149,
    "ms-marco-minilm": 0.0227,
}
"""Their published parameter counts, in billions."""


def parameters(known: CatalogueEntry) -> float:
    cost = known.cost(known.repositories[-1])
    return known.parameters or (sum(cost.layer_bytes) * cost.expansion + cost.ends_bytes()) / 2


def repository(id: str, quantization: dict[str, Any], executors: tuple[str, ...]) -> Repository:
    """Of Qwen3-8B."""
    [config] = [known.config for known in catalogue() if known.name == "qwen3:8b"]
    cost = cost_from_config(config | quantization)
    assert StoredCost.of(cost).expanded() == cost
    return Repository(id, cost=StoredCost.of(cost), executors=executors)


def test_the_stored_costs_are_those_of_the_published_models() -> None:
    sizes = {known.name: parameters(known) / 1e9 for known in catalogue()}
    assert sizes == pytest.approx(PUBLISHED, rel=0.02)


def test_a_short_name_means_a_repository_and_any_other_itself() -> None:
    assert repository_of("qwen3:8b") == "mlx-community/Qwen3-8B-4bit"
    assert repository_of("Qwen/Qwen3-8B") == "Qwen/Qwen3-8B"


def test_a_short_name_finds_a_model_from_any_of_its_repositories() -> None:
    assert asked_for("qwen3:8b", {"Qwen3-8B": "Qwen/Qwen3-8B"}) == "Qwen3-8B"


@pytest.mark.parametrize(
    ("gib", "expected"),
    [
        ({"mlx": 64}, "small"),
        ({"torch": 4}, "large"),
        ({"mlx": 16, "torch": 16}, "large"),
        ({"mlx": 11, "torch": 4}, "small"),
        ({"sglang": 64}, "large"),
    ],
)
def test_the_repository_is_one_that_most_nodes_run_and_hold(
    gib: dict[str, int], expected: str
) -> None:
    small = repository("small", {"quantization": {"bits": 4}}, ("mlx",))
    entry = CatalogueEntry("m", "", [small, repository("large", {}, ("mlx", "torch"))])
    nodes = [
        NodeRecord(id=kind, name=kind, devices=(Device(executors=(kind,), offer=size << 30),))
        for kind, size in gib.items()
    ]
    assert entry.repository_for(nodes).id == expected


@pytest.mark.parametrize(
    ("gpu_gib", "gbs", "mac", "expected"),
    [
        (16, 900, False, "fp8"),
        (11, 900, False, "small"),
        (16, 200, False, "small"),
        (16, 900, True, "small"),
    ],
)
def test_sglangs_repository_is_taken_if_all_run_it_and_the_gpus_hold_it(
    gpu_gib: int, gbs: float, mac: bool, expected: str
) -> None:
    """Qwen3-8B in FP8 takes 8.8 GiB, and 5.6 GiB for the KV of 40,960 tokens."""
    small = repository("small", {"quantization": {"bits": 4}}, ("mlx", "torch"))
    fp8 = repository("fp8", {"quantization_config": {"quant_method": "fp8"}}, ("sglang", "torch"))
    gpu = Device(kind="cuda", executors=("sglang", "torch"), offer=gpu_gib << 30, bandwidth=gbs)
    boxes = [(gpu, Device(executors=("torch",), offer=64 << 30))]
    boxes += [(Device(kind="metal", executors=("mlx",), offer=16 << 30),)] * mac
    nodes = [NodeRecord(id=str(n), name="", devices=each) for n, each in enumerate(boxes)]
    assert CatalogueEntry("m", "", [small, fp8]).repository_for(nodes).id == expected
