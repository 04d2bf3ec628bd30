"""Short names of models, and the configurations from which their sizes follow."""

from typing import Any

import pytest

from pxd.cluster.records import Device, Downgrade, NodeRecord
from pxd.executors.joined_gpus import join_gpus
from pxd.models.catalog import (
    CatalogEntry,
    Repository,
    StoredCost,
    catalog,
    find_catalog_entry,
    match_abbreviation,
    match_model_name,
)
from pxd.models.file_choice import can_hold_any_files, choose_files
from pxd.models.name_advice import unknown_model_advice
from pxd.planning.cost.config import cost_from_config

PUBLISHED = {
    "glm-5.3": 744,
    "deepseek-v4:flash": 284,
    "deepseek-v4.1:flash": 552,  # without its table of n-grams
    "qwen3.8:27b": 27,
    "glm-5.2": 744,
    "glm-5.3-flash": 313,  # 320 with its MTP head
    "qwen3.8-flash-next": 125,  # without its table of n-grams
    "inkling-2-mini": 26.4,
    "kimi-k2.5": 1026,
    "qwen3.5:397b": 397,
    "minimax-m2.7": 229,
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
    "deepseek-r1:8b": 8.19,
    "mistral:7b": 7.25,
    "gemma3:4b": 3.88,
    "llama3.2:3b": 3.21,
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


def parameters(known: CatalogEntry) -> float:
    cost = known.cost(known.repositories[-1])
    return known.parameters or (sum(cost.layer_bytes) * cost.expansion + cost.non_layer_bytes()) / 2


def repository(id: str, quantization: dict[str, Any], executors: tuple[str, ...]) -> Repository:
    """Of Qwen3-8B."""
    [config] = [known.config for known in catalog() if known.name == "qwen3:8b"]
    cost = cost_from_config(config | quantization)
    assert StoredCost.compress(cost).decompress() == cost
    return Repository(id, cost=StoredCost.compress(cost), executors=executors)


def test_stored_costs_match_published_parameter_counts() -> None:
    sizes = {known.name: parameters(known) / 1e9 for known in catalog()}
    assert sizes == pytest.approx(PUBLISHED, rel=0.02)


def test_a_short_name_finds_a_model_from_any_of_its_repositories() -> None:
    assert match_model_name("qwen3:8b", {"Qwen3-8B": "Qwen/Qwen3-8B"}) == "Qwen3-8B"
    name = "Qwen3-8B-GGUF:UD-Q3_K_XL"
    for source in (
        name,
        "/hub/models--unsloth--Qwen3-8B-GGUF/snapshots/0/Qwen3-8B-UD-Q3_K_XL.gguf",
    ):
        assert match_model_name("qwen3:8b", {name: source}) == name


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
def test_choose_files_picks_repository_that_most_nodes_can_run_and_fit(
    gib: dict[str, int], expected: str
) -> None:
    small = repository("small", {"quantization": {"bits": 4}}, ("mlx",))
    entry = CatalogEntry("m", "", [small, repository("large", {}, ("mlx", "torch"))])
    nodes = [
        NodeRecord(id=kind, name=kind, devices=(Device(executors=(kind,), offer=size << 30),))
        for kind, size in gib.items()
    ]
    assert choose_files(entry, nodes).repository.id == expected


GIB = 1 << 30


def mac(gib: int, kinds: tuple[str, ...] = ("llama.cpp", "mlx")) -> tuple[Device, ...]:
    return (Device(kind="metal", executors=kinds, offer=gib * GIB, tflops=16, bandwidth=500),)


def pc(gib: int, *kinds: str, host: int = 48) -> tuple[Device, ...]:
    cpu = Device(executors=("llama.cpp", "torch"), offer=host * GIB, tflops=0.8, bandwidth=55)
    return Device(kind="cuda", executors=kinds, offer=gib * GIB, tflops=100, bandwidth=900), cpu


def records(*machines: tuple[Device, ...], **more: Any) -> list[NodeRecord]:
    return [NodeRecord(id=str(n), name="", devices=each, **more) for n, each in enumerate(machines)]


ALL, NO_SGLANG = ("llama.cpp", "sglang", "torch"), ("llama.cpp", "torch")
DENSE, EXPERTS, HUGE = "qwen3.8:27b", "qwen3.6:35b", "deepseek-v4:flash"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "nodes", "expected"),
    [
        (DENSE, records(mac(24)), "27B-4bit"),
        (DENSE, records(mac(19)), ":UD-Q3_K_XL"),
        (DENSE, records(mac(13)), ":UD-Q2_K_XL"),
        (DENSE, records(mac(17, ("mlx",))), "27B-4bit"),
        (DENSE, records(pc(48, *ALL)), ":UD-Q4_K_XL"),
        (DENSE, records(join_gpus((*pc(48, *ALL)[:1], *pc(48, *ALL)), 2)), "27B-FP8"),
        (DENSE, records(pc(24, *ALL)), ":UD-Q4_K_XL"),
        (DENSE, records(pc(48, *ALL), downgrades=(Downgrade("m", ""),)), ":UD-Q4_K_XL"),
        (DENSE, records(pc(48, *ALL), mac(48)), ":UD-Q4_K_XL"),
        (DENSE, records(pc(80, "torch")), "27B-FP8"),
        (DENSE, records(pc(4, "torch", host=24)), ":UD-Q4_K_XL"),
        (EXPERTS, records(pc(12, *NO_SGLANG)), ":UD-Q4_K_XL"),
        (HUGE, records(mac(100), pc(24, *NO_SGLANG)), ":UD-Q4_K_XL"),
        ("smollm2:135m", records(pc(24, *NO_SGLANG)), "135M-Instruct"),
    ],
)
def test_choose_files_picks_quantization_by_memory_and_executors(
    name: str, nodes: list[NodeRecord], expected: str
) -> None:
    entry = find_catalog_entry(name)
    assert entry is not None
    assert choose_files(entry, nodes).repository.id.endswith(expected)


def test_gguf_bits_per_weight_are_plausible_and_in_descending_order() -> None:
    for entry in catalog():
        sizes = (each.size - entry.cost(each).lazy_bytes for each in entry.gguf)
        bits = [8 * size / 1e9 / PUBLISHED[entry.name] for size in sizes]
        assert bits == sorted(bits, reverse=True)
        min_bits, max_bits = (16, 16.5) if entry.parameters else (4.2, 6)
        if entry.name == "deepseek-v4.1:flash":
            # Its only file has two bits. Its place in the catalog stands for their penalty.
            min_bits, max_bits = 2.3, 2.5
        assert all(min_bits < each < max_bits for each in bits[:1])
        assert all(each > 2.5 for each in bits[1:])


def test_match_abbreviation_allows_omitted_quantization_if_unambiguous() -> None:
    name = "ann/Tiny-1B-Instruct-GGUF:Q8_0"
    assert match_abbreviation("tiny-1b", [name]) == name
    assert match_abbreviation("tiny", [name]) is None
    assert match_abbreviation("tiny-1b", [name, "Tiny-1B-Q4_K_M"]) is None


@pytest.mark.parametrize("name", ["llama3.2", "gemma3", "deepseek-r1", "mistral:latest"])
def test_common_ollama_names_resolve_to_models_that_fit_12_gib(name: str) -> None:
    entry = find_catalog_entry(name)
    assert entry is not None
    assert choose_files(entry, records(mac(12))).plan.pipelines


def test_match_model_name_finds_pulled_model_no_longer_in_catalog() -> None:
    pulled = {"kimi-k2": "unsloth/Kimi-K2-Instruct-GGUF:UD-Q2_K_XL"}
    assert match_model_name("kimi-k2:latest", pulled) == "kimi-k2"


@pytest.mark.slow
@pytest.mark.parametrize("requested", ["deepseek-r1:70b", "qwen3.5", "glm-5", "llama3", "gemma"])
def test_unknown_model_advice_suggests_only_models_that_fit(requested: str) -> None:
    def offered(gib: int) -> list[CatalogEntry]:
        words = unknown_model_advice(requested, (), records(mac(gib))).replace(": ", " ").split()
        return [entry for entry in catalog() if entry.name in words]

    assert offered(1000)
    assert all(choose_files(entry, records(mac(6))).plan.pipelines for entry in offered(6))


def test_unknown_model_advice_suggests_same_family_and_pxd_search() -> None:
    advice = unknown_model_advice("qwen2.5-coder:7b", (), records(mac(6)))
    assert "qwen3:4b" in advice
    assert "`pxd search qwen 2.5 coder 7b`" in advice


def test_unknown_model_advice_lists_other_sizes_and_drops_quant_suffix() -> None:
    advice = unknown_model_advice("qwen3:1.7b-q4_K_M", (), records(mac(64)))
    assert "qwen3:8b or qwen3:4b or qwen3:0.6b:" in advice
    assert "`pxd search qwen 3 1.7b`" in advice


def test_unknown_model_advice_suggests_pull_only_if_model_fits() -> None:
    assert "pxd pull glm-5.3" in unknown_model_advice("glm-5.3", (), records(mac(400)))
    assert "pxd pull" not in unknown_model_advice("glm-5.3", (), records(mac(24)))


def test_every_repository_has_an_executor_unless_cost_only() -> None:
    for entry in catalog():
        assert all(each.executors or each.is_cost_only for each in entry.repositories), entry.name


@pytest.mark.parametrize("machine", [mac(2000), pc(2000, *NO_SGLANG)], ids=["mac", "pc"])
def test_every_catalog_entry_has_files_for_the_default_executors(
    machine: tuple[Device, ...],
) -> None:
    for entry in catalog():
        assert can_hold_any_files(entry, records(machine)), entry.name
