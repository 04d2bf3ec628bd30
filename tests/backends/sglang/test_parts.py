"""What the SGLang executor does before SGLang is asked, which need not be installed for that."""

import json
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

pytest.importorskip("torch")

from hypothesis import given
from hypothesis import strategies as st

from pxd.backends.sglang import describe as describe_module
from pxd.backends.sglang import required_release, runtime
from pxd.backends.sglang.architectures import CPU_ENGINE_ENV, import_sglang, read_config
from pxd.backends.sglang.passes import split_batch
from pxd.backends.sglang.stage_directory import TIED_LM_HEAD_FILE, populate_stage_directory
from pxd.executors.protocol import ExecutorError, ModelRefused
from pxd.model_options import DEFAULT_VARIANT
from pxd.models.catalog import catalog
from pxd.models.config import read_json
from pxd.models.describe import ModelFiles, describe_files
from pxd.models.formats.safetensors import read_header
from pxd.models.shards import INDEX_NAME
from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.wire import ImageSpan, Row
from pxd.worker.batch_images import BatchImages
from pxd.worker.loading.stage_memory import MEMORY_RESERVE_BYTES
from pxd.worker.runner import ForwardBatch
from tests.models.files import model_shapes, write_model, write_sharded


@st.composite
def steps(draw: st.DrawFn) -> tuple[list[Row], list[list[int]]]:
    """Rows with their requests' tables; some requests have several rows."""
    rows, tables = [], []
    for request in range(draw(st.integers(1, 6))):
        position = draw(st.integers(0, 200))
        counts = draw(st.lists(st.integers(1, 90), min_size=1, max_size=3))
        num_samples = draw(st.integers(0, min(counts[-1], 4)))
        table = [1000 * request + i for i in range(blocks_for(position + sum(counts)))]
        for number, count in enumerate(counts):
            last = number == len(counts) - 1
            rows.append(Row(request, position, count, num_samples if last else 0))
            tables.append(table)
            position += count
    return rows, tables


@given(steps(), st.integers(1, 4), st.booleans())
def test_split_batch_covers_each_position_once_and_in_order(
    step: tuple[list[Row], list[list[int]]], max_seqs: int, recurrent: bool
) -> None:
    rows, tables = step
    batch = ForwardBatch.build(rows, tables)
    passes = split_batch(batch, max_seqs, recurrent=recurrent)
    assert sorted(index for part in passes for index in part.token_indices) == list(
        range(sum(row.num_tokens for row in rows))
    )
    owners = [(row.request_id, row.position + i) for row in rows for i in range(row.num_tokens)]
    reached = {row.request_id: row.position for row in reversed(rows)}
    sampled = {}
    for part in passes:
        assert 1 <= len(part.seq_lens) <= max_seqs
        assert not recurrent or len(set(part.request_ids)) == len(part.request_ids)
        sampled.update(zip(part.logits_rows, part.token_indices[part.sample_indices], strict=True))
        indices = iter(part.token_indices)
        seqs = zip(part.request_ids, part.query_lens, part.seq_lens, part.page_tables, strict=True)
        for request, count, end, pages in seqs:
            assert count == 1 or not part.is_decode
            assert pages[0] == 1000 * request + 1
            for position in range(end - count, end):
                assert owners[next(indices)] == (request, position) == (request, reached[request])
                reached[request] += 1
    assert sampled == dict(enumerate(batch.logits_indices))


def test_split_batch_runs_drafts_in_decode_mode_unless_recurrent() -> None:
    batch = ForwardBatch.build([Row(0, 9, 3, 3), Row(1, 5, 1, 1)], [[0], [1]])
    assert [(part.is_decode, part.request_ids) for part in split_batch(batch)] == [
        (True, [0, 0, 0, 1])
    ]
    passes = split_batch(batch, recurrent=True)
    assert [(part.is_decode, part.request_ids) for part in passes] == [(False, [0]), (True, [1])]


def test_split_batch_puts_image_tokens_and_embeddings_in_the_extend_pass() -> None:
    rows = [Row(0, 9, 1, 1), Row(1, 7, 1, 1), Row(2, 1, 3, 0)]
    span = ImageSpan(2, 6, bytes(32), rows=2, columns=3)
    encoded = {span.digest: np.arange(6, dtype=np.float32).reshape(1, 6, 1)}
    images = BatchImages.from_rows(rows, [[span]] * 3, encoded)
    extend, decode = split_batch(ForwardBatch.build(rows, [[0], [1], [2]], images=images))
    assert (decode.request_ids, decode.rope_positions.tolist()) == ([0], [[6]] * 3)
    assert extend.rope_positions.tolist() == [[2, 1, 2, 2], [3, 1, 2, 2], [4, 1, 2, 3]]
    assert (decode.image_tokens.tolist(), extend.image_tokens.tolist()) == ([], [0, 2, 3])
    assert images.embeddings[0, extend.embedding_rows, 0].tolist() == [5, 0, 1]


def test_split_batch_offsets_page_tables_and_slots_by_one_page() -> None:
    [part] = split_batch(ForwardBatch.build([Row(0, 63, 3, 0), Row(1, 0, 1, 0)], [(7, 2), (0, 9)]))
    assert part.page_tables.tolist() == [[8, 3], [1, 0]]
    assert part.slot_mapping.tolist() == [
        8 * BLOCK_TOKENS + 63,
        3 * BLOCK_TOKENS,
        3 * BLOCK_TOKENS + 1,
        BLOCK_TOKENS,
    ]
    assert part.seq_lens.tolist() == [66, 1]
    assert part.slot_mapping.dtype == np.int64


def view_of(source: Path, target: Path, start: int, end: int) -> tuple[dict[str, str], Any]:
    target.mkdir()
    populate_stage_directory(
        source, target, describe_files(source), start, end, read_json(source / "config.json")
    )
    index = json.loads((target / INDEX_NAME).read_text())["weight_map"]
    for tensor, file in index.items():
        assert tensor in read_header(target / file)
    return index, json.loads((target / "config.json").read_text())


def test_populate_stage_directory_includes_only_the_stages_files(tmp_path: Path) -> None:
    source = write_sharded(tmp_path / "model", model_shapes(), shards=6)
    index, config = view_of(source, tmp_path / "middle", 1, 2)
    assert "model.layers.1.mlp.weight" in index
    assert {path.name for path in (tmp_path / "middle").iterdir()} == {
        *index.values(),
        INDEX_NAME,
        "config.json",
    }
    assert config["tie_word_embeddings"] is False
    index, config = view_of(source, tmp_path / "whole", 0, 3)
    assert set(index) == set(model_shapes())
    assert "tie_word_embeddings" not in config


def test_a_last_stage_has_a_copy_of_a_tied_embedding(tmp_path: Path) -> None:
    # That of a layer for drafting is another one.
    shapes = {"model.layers.3.embed_tokens.weight": ("BF16", (4, 8)), **model_shapes(tied=True)}
    source = write_model(tmp_path / "model", shapes, {"tie_word_embeddings": True})
    path = source / "model.safetensors"
    data = path.read_bytes()
    info = read_header(path)["model.embed_tokens.weight"]
    begin = 8 + int.from_bytes(data[:8], "little") + info.data_offsets[0]
    embedding = bytes(range(info.nbytes))
    path.write_bytes(data[:begin] + embedding + data[begin + info.nbytes :])

    index, config = view_of(source, tmp_path / "last", 2, 3)
    assert index["lm_head.weight"] == TIED_LM_HEAD_FILE
    assert config["tie_word_embeddings"] is False
    copied = (tmp_path / "last" / TIED_LM_HEAD_FILE).read_bytes()
    assert read_header(tmp_path / "last" / TIED_LM_HEAD_FILE)["lm_head.weight"].shape == info.shape
    assert copied.endswith(embedding)
    # Where embedding and projection are in one place they share it.
    index, config = view_of(source, tmp_path / "whole", 0, 3)
    assert "lm_head.weight" not in index
    assert config["tie_word_embeddings"] is True


def describe_index(directory: Path) -> ModelFiles:
    return describe_files(directory, allow_partial=True)


@pytest.fixture
def installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(describe_module, "check_version", lambda: None)
    monkeypatch.delenv(CPU_ENGINE_ENV, raising=False)
    monkeypatch.setattr("pxd.worker.loading.model_files.describe_files", describe_index)
    monkeypatch.setattr("pxd.machine.hardware.nvidia_capabilities", lambda: [8.9])


def published(name: str, directory: Path, **changes: Any) -> Path:
    """The configuration of a model in the catalog's repository for NVIDIA, and an index."""
    [entry] = [each for each in catalog() if each.name == name]
    config = entry.config | entry.repositories[-1].quantization | changes
    (directory / "config.json").write_text(json.dumps(config))
    layers = range(config.get("text_config", config)["num_hidden_layers"])
    files = {f"model.layers.{layer}.mlp.weight": "model.safetensors" for layer in layers}
    index = {"weight_map": files, "metadata": {"total_size": 12 << 30}}
    (directory / INDEX_NAME).write_text(json.dumps(index))
    return directory


@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize(
    ("name", "token_kib", "state_mib", "growth"),
    [
        ("qwen3:8b", 144, 0, 1),
        ("qwen3.6:27b", 64, 48 * (3 + 60 / 1024), 1),
        ("gpt-oss:20b", 48, 0, (3072 / 2880) ** 2),
        ("gemma4:31b", 80, 50 * 16, 1),
        ("gemma4:26b", 20, 25 * 8, 1),
        ("glm-4.7-flash", 47 * 1.125, 0, 1),
    ],
)
def test_describe_reports_kv_state_and_layer_bytes_of_catalog_models(
    name: str, token_kib: float, state_mib: float, growth: float, tmp_path: Path
) -> None:
    found = describe_module.describe(published(name, tmp_path))
    assert sum(found.kv_bytes_per_token) == token_kib * 1024
    assert sum(found.state_bytes) == state_mib * 2**20
    # The last layer of each of these has no state.
    assert found.layer_bytes[-1] == pytest.approx(describe_index(tmp_path).layer_bytes[-1] * growth)


@pytest.mark.usefixtures("installed")
def test_gemma_4_gets_its_planned_context_on_a_gpu_that_the_plan_fills(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its three spare states take as much as the KV of 30,000 tokens."""
    monkeypatch.setattr(runtime, "choose_device", lambda: "cpu")  # without a GPU's overhead
    found, context = describe_module.describe(published("gemma4:31b", tmp_path)), 32_768
    sizes = CacheSizes(sum(found.kv_bytes_per_token), sum(found.state_bytes), found.hidden_size)
    kv_bytes = sizes.bytes_for(context)
    memory = sum(found.layer_bytes) + kv_bytes + MEMORY_RESERVE_BYTES
    spec: Any = SimpleNamespace(
        sizes=sizes, kv_bytes=kv_bytes, context=context, min_working_bytes=0, num_ranks=1
    )
    free_bytes = memory - sum(describe_index(tmp_path).layer_bytes)
    num_blocks, _ = runtime.choose_capacity(spec, free_bytes)
    assert num_blocks * BLOCK_TOKENS == context


@pytest.mark.usefixtures("installed")
def test_fp8_experts_are_refused_on_ampere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pxd.machine.hardware.nvidia_capabilities", lambda: [8.6])
    with pytest.raises(ModelRefused, match="RTX 40"):
        describe_module.describe(published("minimax-m2.7", tmp_path))


@pytest.mark.usefixtures("installed")
def test_a_card_before_turing_takes_no_experts_from_a_new_one(tmp_path, monkeypatch):
    monkeypatch.setattr("pxd.machine.hardware.nvidia_capabilities", lambda: [6.1, 8.9])
    path = published("minimax-m2.7", tmp_path)
    config = read_config(path, describe_index(path), DEFAULT_VARIANT)
    assert config["quantization_config"]["quant_method"] == "fp8"


PACKED = {"quant_method": "compressed-tensors", "format": "pack-quantized"}
NVFP4 = {"quant_method": "modelopt", "quant_algo": "NVFP4"}


@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize(
    ("name", "quantization", "capability"),
    [("gemma4:26b", NVFP4, 12.0), ("gemma4:31b", NVFP4, 8.9), ("glm-4.7-flash", PACKED, 8.6)],
)
def test_sglang_gets_a_quantization_without_its_kv_type(
    name, quantization, capability, tmp_path, monkeypatch
):
    monkeypatch.setattr("pxd.machine.hardware.nvidia_capabilities", lambda: [capability])
    fp8_kv = {"kv_cache_scheme": {"num_bits": 8, "type": "float"}, "kv_cache_quant_algo": "FP8"}
    path = published(name, tmp_path, quantization_config=quantization | fp8_kv)
    config = read_config(path, describe_index(path), DEFAULT_VARIANT)
    assert config["quantization_config"] == quantization | dict.fromkeys(fp8_kv)


@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize(
    ("name", "changes", "words"),
    [
        ("gemma3:4b", {}, "gemma3_text does not run on SGLang: SGLang cannot split it"),
        ("qwen3:8b", {"rope_scaling": {"rope_type": "dynamic", "factor": 2.0}}, r"\(dynamic\)"),
        ("nemotron-3-nano:30b", {}, "nemotron_h does not run on SGLang"),
        ("qwen3:8b", {"quantization": {"bits": 4, "group_size": 32}}, "MLX's format"),
        ("qwen3:8b", {"quantization_config": {"quant_method": "bitsandbytes"}}, "bitsandbytes"),
        ("qwen3:8b", {"quantization_config": {"quant_method": "gptq", "bits": 3}}, "GPTQ only"),
        ("gemma4:26b", {"quantization_config": {"quant_method": "awq"}}, "cannot compute gelu"),
        ("gemma4:26b", {"quantization_config": PACKED}, "cannot compute gelu"),
        ("gemma4:26b", {"quantization_config": NVFP4}, "cannot compute gelu"),
        ("glm-4.7-flash", {"quantization_config": PACKED | {"format": "int-quantized"}}, "8-bit"),
        ("qwen3:8b", {"dtype": "float32", "torch_dtype": "float32"}, "float32"),
        ("mistral-small:24b", {"sliding_window": 4096}, "ignores its sliding window"),
    ],
)
def test_describe_refuses_unsupported_architectures_and_weight_formats(
    name: str, changes: dict[str, Any], words: str, tmp_path: Path
) -> None:
    with pytest.raises(ModelRefused, match=f"{words}.*; use the model's GGUF files"):
        describe_module.describe(published(name, tmp_path, **changes))


@pytest.mark.parametrize(
    ("version", "words"),
    [(None, "not installed"), ("0.5.23", r"0\.5\.23 is installed"), ("1.0.2", "")],
)
def test_check_version_rejects_a_missing_or_different_sglang_release(
    monkeypatch: pytest.MonkeyPatch, version: str | None, words: str
) -> None:
    def installed(_name: str) -> str:
        if version is None:
            raise metadata.PackageNotFoundError
        return version

    monkeypatch.setattr(metadata, "version", installed)
    if not words:
        required_release.check_version()
        return
    with pytest.raises(ExecutorError, match=rf"{words}; .*sglang==1\.0\.2"):
        required_release.check_version()
    with pytest.raises(ExecutorError, match=words):
        import_sglang()
