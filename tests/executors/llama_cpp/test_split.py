"""Stages of each architecture, against plain llama.cpp on the whole file."""

import os
from collections.abc import Sequence
from itertools import combinations, pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest

pytest.importorskip("llama_cpp")

from pxd.executors.backends import Backend
from pxd.executors.llama_cpp import split
from pxd.executors.llama_cpp.library import llama
from pxd.executors.llama_cpp.model import simulate
from pxd.executors.llama_cpp.split import ARCHITECTURES, EMBEDDING, find_splits, stage_header
from pxd.models.gguf.linked_directory import linked_directory
from pxd.weights.errors import ModelError
from pxd.weights.gguf import GgufHeader, GgufTensor, Metadata, encode_metadata, read_header
from pxd.wire import ModelVariant
from tests.executors.llama_cpp.plain import PlainLlama, load_stages
from tests.executors.llama_cpp.tiny import FAMILIES, SHORT_WINDOW, short_window, tiny_gguf

TABLE = Path(split.__file__).with_name("ARCHITECTURES.md")
SPLIT_FAMILIES = {name: family for name, family in FAMILIES.items() if name != "deepseek4"}
CHUNKS = (0, SHORT_WINDOW + 8, 2 * SHORT_WINDOW + 9, 2 * SHORT_WINDOW + 10, 2 * SHORT_WINDOW + 11)
TOKENS = np.random.default_rng(0).integers(0, 256, CHUNKS[-1]).tolist()


def check_exact(
    file: Path, layers: int, splits: Sequence[Sequence[int]], kv_bits: Any = 16
) -> None:
    plain = PlainLlama(file, kv_bits)
    if Backend("llama.cpp").describe(linked_directory(file, file.parent / "linked")).mtp_bytes:
        # As `llama-server` with MTP. The last layer then runs all tokens, and rounds otherwise.
        llama.llama_set_embeddings_nextn(plain.context, True, False)
    expected = [plain.decode(TOKENS[start:end]) for start, end in pairwise(CHUNKS)]
    assert np.isfinite(expected).all()
    for cuts in splits:
        pipeline, logits = load_stages(file, layers, cuts, ModelVariant(kv_bits=kv_bits))
        for start, end in pairwise(CHUNKS):
            pipeline.step([(1, start, TOKENS[start:end], 1)])
        np.testing.assert_array_equal(logits, expected, f"cut at {cuts}")


@pytest.mark.extended("gemma4-experts-16", "glm4moe-16", "nemotron_h_moe-8")
@pytest.mark.parametrize("kv_bits", [16, 8])
@pytest.mark.parametrize("family", SPLIT_FAMILIES)
def test_the_smallest_stages_are_exact(tmp_path: Path, family: str, kv_bits: int) -> None:
    layers = 27 if family == "deepseek-lite" else 14  # llama.cpp knows it by its depth
    file = tiny_gguf(family, layers, tmp_path, short_window(family))
    cuts, why_whole = find_splits(read_header(file))
    assert not why_whole
    check_exact(file, layers, [cuts], kv_bits)


@pytest.mark.extended("gpt-oss-24")
@pytest.mark.parametrize(
    ("family", "layers"), [(name, n) for name, each in SPLIT_FAMILIES.items() for n in each.depths]
)
def test_up_to_three_stages_are_exact_at_real_depths(
    tmp_path: Path, family: str, layers: int
) -> None:
    file = tiny_gguf(family, layers, tmp_path, short_window(family))
    cuts, _ = find_splits(read_header(file))
    check_exact(file, layers, [(), cuts[:1], (cuts[len(cuts) // 3], cuts[-1])])


@pytest.mark.extended
@pytest.mark.parametrize("family", ["deepseek-v3", "deepseek-lite", "mistral4"])
def test_no_stage_is_taken_for_a_smaller_model(tmp_path: Path, family: str) -> None:
    layers = FAMILIES[family].depths[-1]
    header = read_header(tiny_gguf(family, layers, tmp_path))
    for start, end in combinations((0, *find_splits(header)[0], layers), 2):
        assert simulate(stage_header(header, start, end)).layers == end - start


def changed(header: GgufHeader, metadata: dict[str, Any], **tensors: GgufTensor) -> GgufHeader:
    keys = {header.architecture * (k[0] == ".") + k: v for k, v in metadata.items()}
    encoded = {**header.metadata.encoded, **encode_metadata(keys).encoded}
    return GgufHeader(Metadata(encoded), {**header.tensors, **tensors})


def test_what_depends_on_the_whole_file_is_spelled_out(tmp_path: Path) -> None:
    header = read_header(tiny_gguf("glm-4.7-flash", 47, tmp_path))
    names = {"general.tensor_extra.name": ["blk.0.a", "blk.4.b", "output.weight"]}
    header = changed(header, names, **{EMBEDDING: GgufTensor((64, 154_880), 1)})
    stage = stage_header(header, 4, 47)
    assert stage.setting("expert_gating_func") == 2
    assert stage.metadata["general.tensor_extra.name"] == ["", "blk.0.b", "output.weight"]


@pytest.mark.parametrize(
    "setting",
    [
        {".block_count": "8"},
        {".block_count": 4_000_000_000},
        {".nextn_predict_layers": 99},
        {".attention.head_count_kv": [1]},
        {".attention.sliding_window_pattern": ["a"] * 8},
        {".attention.sliding_window_pattern": 0.5},
    ],
    ids=str,
)
def test_bad_settings_are_errors(tmp_path: Path, setting: dict[str, Any]) -> None:
    with pytest.raises(ModelError, match="damaged"):
        find_splits(changed(read_header(tiny_gguf("gpt-oss", 8, tmp_path)), setting))


WHOLE: dict[str, tuple[str, dict[str, Any]]] = {
    "Gemma 3 27B": ("gemma3", {".block_count": 62}),
    "Gemma 4 E2B and E4B": ("gemma4", {".embedding_length_per_layer_input": 256}),
    "a Gemma 4 with shared KV": ("gemma4", {".attention.shared_kv_layers": 2}),
    "files with `prism.hadamard`": ("qwen3", {"prism.hadamard.version": 1}),
    "a Llama with uneven layers": ("llama", {".expert_used_count": [1, 2] * 4}),
    **{
        title: ("llama", {"general.architecture": name})
        for title, name in (
            ("DeepSeek V4", "deepseek4"),
            ("GLM-5.3-Flash", "glm5-next"),
            ("Kimi K3", "kimi-k3"),
            ("Qwen3.8-Flash-Next", "qwen4exp"),
        )
    },
}


@pytest.mark.extended
def test_the_table_says_what_is_split(tmp_path: Path) -> None:
    assert {each.architecture for each in SPLIT_FAMILIES.values()} == ARCHITECTURES
    lines = [TABLE.read_text().partition("\n|")[0]]
    lines += "| architecture | tested as | layers: max stages |", "| --- | --- | --- |"
    for name, family in SPLIT_FAMILIES.items():
        headers = {
            n: read_header(tiny_gguf(name, n, tmp_path / f"{name}{n}")) for n in family.depths
        }
        stages = ", ".join(f"{n}: {len(find_splits(each)[0]) + 1}" for n, each in headers.items())
        lines.append(f"| `{family.architecture}` | {name} | {stages} |")
    lines += "", "| not split, for example | why |", "| --- | --- |"
    for number, (title, (name, settings)) in enumerate(WHOLE.items()):
        header = changed(read_header(tiny_gguf(name, 8, tmp_path / str(number))), settings)
        cuts, why = find_splits(header)
        assert not cuts
        lines.append(f"| {title} | {why} |")
    text = "\n".join(lines) + "\n"
    if os.environ.get("PXD_REWRITE"):
        TABLE.write_text(text)
    assert TABLE.read_text() == text, "to rewrite the table, run this test with PXD_REWRITE=1"
