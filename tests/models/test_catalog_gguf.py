"""The catalog's estimates for GGUF files agree with what llama.cpp finds in such a file."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from pxd.cluster.records import LLAMA_CPP
from pxd.executors.worker_process import open_executor
from pxd.model_options import ModelVariant
from pxd.models.catalog import find_catalog_entry
from pxd.models.file_choice import with_kv_bits
from pxd.models.read_cost import read_cost
from pxd.serving.model_manager.planned_cost import read_planned_cost
from pxd.serving.model_manager.specs import combine_costs
from pxd.store.importers.preview import preview
from tests.simulated_card.shapes import catalog_shape, write_sparse_gguf
from tests.support.markers import extended_except

pytest.importorskip("llama_cpp")


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    extended_except(
        [
            *("qwen3.5:9b", "gemma4:26b", "gpt-oss:20b"),
            *("deepseek-v4:flash", "deepseek-v4.1:flash", "qwen3.8-flash-next", "inkling-2-mini"),
        ],
        "qwen3.5:9b",
    ),
)
def test_catalog_split_points_and_kv_sizes_match_llama_cpp(name: str, tmp_path: Path) -> None:
    entry = find_catalog_entry(name)
    estimate = entry.cost(entry.gguf[0])
    file = write_sparse_gguf(catalog_shape(name), tmp_path / "model.gguf")
    with preview(file) as directory:
        actual = read_planned_cost(directory)
    assert estimate.splits == actual.splits
    assert (estimate.is_paged, estimate.lazy_bytes) == (actual.is_paged, actual.lazy_bytes)
    assert estimate.can_snapshot == actual.can_snapshot
    assert sum(estimate.kv_bytes_per_token) == pytest.approx(sum(actual.kv_bytes_per_token), 0.06)
    assert sum(estimate.state_bytes) == pytest.approx(sum(actual.state_bytes), abs=40 << 20)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", extended_except(["gpt-oss:20b", "gemma4:26b", "qwen3.5:9b"], "gpt-oss:20b")
)
async def test_with_kv_bits_8_matches_cost_reported_by_llama_cpp(name: str, tmp_path: Path) -> None:
    file = write_sparse_gguf(catalog_shape(name), tmp_path / "model.gguf")
    with preview(file) as directory:
        cost = read_cost(directory)
        costs = {}
        async with open_executor(LLAMA_CPP) as executor:
            for kv_bits in (16, 8):
                variant = ModelVariant(vision=False, kv_bits=kv_bits)
                description = await executor.describe(directory, variant=variant)
                cost = combine_costs(replace(description, gguf=True), cost)
                costs[kv_bits] = cost
    assert with_kv_bits(costs[16], 8) == costs[8]
