"""Stages of each architecture, against plain llama.cpp on the whole file."""

from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.support.markers import extended_except

pytest.importorskip("llama_cpp")


from pxd.backends.llama_cpp.library import llama
from pxd.backends.llama_cpp.loader import load_runner
from pxd.backends.llama_cpp.splits import find_graph_part, find_splits
from pxd.executors.protocol import LoadSpec, ModelRefused
from pxd.model_options import ModelVariant
from pxd.models.formats.errors import ModelError
from pxd.models.formats.gguf import GgufHeader, GgufTensor, Metadata, encode_metadata, read_header
from pxd.planning.cost.llama_cpp_cache import is_long_enough
from pxd.planning.model import ModelCost
from pxd.serving.model_manager.planned_cost import read_planned_cost
from pxd.store.importers.preview import preview
from pxd.worker.backend import Backend
from pxd.worker.checks import cached_results as findings
from tests.backends.llama_cpp.plain import PlainLlama, batch_logits, load_stages
from tests.backends.llama_cpp.tiny import (
    FAMILIES,
    HEAD,
    SHORT_WINDOW,
    WIDE_CUT_FAMILIES,
    short_window,
    tiny_gguf,
)
from tests.models.model_directory import make_model_directory

MIN_STAGES = {
    "deepseek-v3": 55, "deepseek4": 39, "gemma3": 22, "gemma4": 46, "gemma4-experts": 28,
    "glm-4.7-flash": 43, "glm-5.2": 21, "gpt-oss": 22, "kimi-linear": 20, "minicpm-v": 20,
    "minimax-m3": 57, "mistral4": 32, "nemotron_h": 8, "nemotron_h_moe": 7, "qwen35": 28,
    "qwen35moe": 36, "qwen3next": 44, "qwen3vl": 33, "qwen3vlmoe": 45, "qwen4exp": 40,
    "smollm3": 9,
}  # fmt: skip
"""The pieces into which a family's cuts must divide it. The others are cut before any layer."""
CHUNKS = (0, SHORT_WINDOW + 8, 2 * SHORT_WINDOW + 9, 2 * SHORT_WINDOW + 10, 2 * SHORT_WINDOW + 11)
TOKENS = np.random.default_rng(0).integers(0, 256, CHUNKS[-1]).tolist()


def check_exact(
    file: Path, layers: int, splits: Sequence[Sequence[int]], kv_bits: Any = 16
) -> None:
    plain = PlainLlama(file, kv_bits)
    if read_header(file).setting("nextn_predict_layers"):
        # As `llama-server` with MTP. The last layer then runs all tokens, and rounds otherwise.
        llama.llama_set_embeddings_nextn(plain.context, True, False)
    expected = [plain.decode(TOKENS[start:end]) for start, end in pairwise(CHUNKS)]
    assert np.isfinite(expected).all()
    for cuts in splits:
        pipeline, logits = load_stages(file, layers, cuts, ModelVariant(kv_bits=kv_bits))
        for start, end in pairwise(CHUNKS):
            pipeline.step([(1, start, TOKENS[start:end], 1)])
        np.testing.assert_array_equal(logits, expected, f"cut at {cuts}")


def read_cost(file: Path) -> ModelCost:
    with preview(file) as directory:
        return read_planned_cost(directory)


def shortest_stages(cost: ModelCost, cuts: Sequence[int]) -> list[int]:
    chosen = list(cuts[:1])
    for cut in cuts[1:]:
        if is_long_enough(cost.kv_bytes_per_token, cost.state_bytes, cost.windows, chosen[-1], cut):
            chosen.append(cut)
    return chosen


@pytest.mark.parametrize("kv_bits", [16, 8])
@pytest.mark.parametrize("family", extended_except(FAMILIES, "deepseek4", "glm4moe", "qwen35"))
def test_shortest_stages_match_plain_llama_cpp_logits(
    tmp_path: Path, family: str, kv_bits: int
) -> None:
    layers = 27 if family == "deepseek-lite" else 14  # llama.cpp knows it by its depth
    file = tiny_gguf(family, layers, tmp_path, short_window(family))
    cost = read_cost(file)
    assert cost.splits
    splits = [shortest_stages(cost, cost.splits)]
    if len(splits[0]) < len(cost.splits):
        splits.append(shortest_stages(cost, cost.splits[1:]))
    check_exact(file, layers, splits, kv_bits)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "layers"),
    extended_except(
        [(name, n) for name, family in FAMILIES.items() for n in family.depths], ("gpt-oss", 24)
    ),
)
def test_one_to_three_stages_match_unsplit_model_at_real_layer_counts(
    tmp_path: Path, family: str, layers: int
) -> None:
    file = tiny_gguf(family, layers, tmp_path, short_window(family))
    cuts = read_cost(file).splits
    assert len(cuts) + 1 >= MIN_STAGES.get(family, layers)
    check_exact(file, layers, [(), cuts[:1], (cuts[len(cuts) // 3], cuts[-1])])


@pytest.mark.parametrize(
    ("family", "passes"), [("inkling", (0, 1, 0, 3, 0, 3, 0, 1)), ("nanbeige", (2,) * 8)]
)
def test_a_looped_model_is_cut_outside_its_loop_with_kv_for_each_pass(
    tmp_path: Path, family: str, passes: tuple[int, ...]
) -> None:
    file = tiny_gguf(family, 8, tmp_path)
    description = Backend("llama.cpp").describe(make_model_directory(file, tmp_path / "linked"))
    assert description.splits == ((2, 6) if family == "inkling" else ())
    assert description.kv_bytes_per_token == tuple(count * 2 * 2 * HEAD for count in passes)
    check_exact(file, 8, [description.splits])


@pytest.mark.parametrize("family", WIDE_CUT_FAMILIES)
def test_stages_match_plain_llama_cpp_if_several_tensors_cross(tmp_path: Path, family: str) -> None:
    file = tiny_gguf(family, 12, tmp_path)
    assert len(find_splits(read_header(file)).crossing[4]) > 1
    check_exact(file, 12, [(4, 8)])


@pytest.mark.parametrize("on_card", [False, True], ids=["cpu", "card"])
def test_split_gemma4_matches_whole_logits_for_a_multi_sequence_batch(
    request: pytest.FixtureRequest, tmp_path: Path, on_card: bool
) -> None:
    if on_card:
        request.getfixturevalue("card")
    file = tiny_gguf("gemma4", 8, tmp_path, short_window("gemma4"))
    np.testing.assert_array_equal(batch_logits(file, 8, (2, 6)), batch_logits(file, 8, ()))


def changed(header: GgufHeader, metadata: dict[str, Any], **tensors: GgufTensor) -> GgufHeader:
    keys = {header.architecture * (k[0] == ".") + k: v for k, v in metadata.items()}
    encoded = {**header.metadata.encoded, **encode_metadata(keys).encoded}
    return GgufHeader(Metadata(encoded), {**header.tensors, **tensors})


def test_no_stage_begins_at_a_layer_that_shares_an_indexer(tmp_path: Path) -> None:
    header = read_header(tiny_gguf("glm-5.2", 12, tmp_path))
    with pytest.raises(ModelRefused, match="before layer 3"):
        find_graph_part(header, range(3, 12), has_image_grids=False)


def test_model_whose_embeddings_have_a_hadamard_rotation_stays_whole(tmp_path: Path) -> None:
    rotation = {
        "prism.hadamard.version": 1,
        "prism.hadamard.block_size": 32,
        "prism.hadamard.transform": "normalized-sylvester-walsh-hadamard",
        "prism.hadamard.axis": "input-last-dimension",
        "prism.hadamard.sign_mode": "identity",
        "prism.hadamard.weight_names": ["blk.1.ffn_up.weight"],
    }
    header = changed(read_header(tiny_gguf("qwen3", 2, tmp_path)), rotation)
    assert find_splits(header).crossing.keys() == {1}
    header = changed(header, {"prism.hadamard.inverse_weight_names": ["token_embd.weight"]})
    assert "Hadamard" in find_splits(header).why_whole


def test_cuts_are_cached_for_describe_and_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = make_model_directory(tiny_gguf("llama", 3, tmp_path), tmp_path / "linked")
    backend = Backend("llama.cpp")
    spec = LoadSpec(path=str(directory), start=1, end=2)
    with findings.cache_trial_results({}) as outcomes:
        backend.describe(directory)
        load_runner(spec, lambda _: None)
    monkeypatch.delattr("os.fork")
    with findings.cache_trial_results(outcomes):
        assert backend.describe(directory, ModelVariant(kv_bits=8)).splits == (1, 2)
        load_runner(spec, lambda _: None)


@pytest.mark.parametrize(
    "setting",
    [{".block_count": "8"}, {".block_count": 4_000_000_000}, {".nextn_predict_layers": 99}],
    ids=str,
)
def test_a_bad_number_of_layers_is_an_error(tmp_path: Path, setting: dict[str, Any]) -> None:
    header = changed(read_header(tiny_gguf("gpt-oss", 8, tmp_path)), setting)
    with pytest.raises(ModelError, match=r"damaged|invalid"):
        find_graph_part(header, range(4), has_image_grids=False)


@pytest.mark.parametrize("pattern", [["a"] * 8, 0.5], ids=str)
def test_find_splits_returns_no_cuts_for_invalid_sliding_window_pattern(
    tmp_path: Path, pattern: object
) -> None:
    header = read_header(tiny_gguf("gpt-oss", 8, tmp_path))
    splits = find_splits(changed(header, {".attention.sliding_window_pattern": pattern}))
    assert not splits.crossing
    assert "llama.cpp" in splits.why_whole
