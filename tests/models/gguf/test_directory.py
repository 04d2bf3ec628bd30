"""GGUF files as models: their directories, and bad files."""

import hashlib
import struct
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from gguf import GGUFWriter, PoolingType

from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.models.config import ModelConfig
from pxd.models.describe import describe_files
from pxd.models.errors import ChecksumError, ModelError
from pxd.models.gguf.directory import read_model_header
from pxd.models.pooling import read_embedding_config
from pxd.models.read_cost import read_cost
from pxd.models.rope_scaling import choose_yarn_scaling
from pxd.models.template_files import read_templates
from pxd.store.disk.capabilities import read_capabilities
from pxd.store.disk.hashing import FileHasher
from pxd.store.importers.local import import_path, list_files, why_unusable
from tests.backends.llama_cpp import tiny
from tests.models.gguf_files import HIDDEN, directory_of, split_gguf, write_gguf, write_ollama

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("family", tiny.FAMILIES)
def test_every_family_is_described_and_has_a_cost(tmp_path: Path, family: str) -> None:
    directory = directory_of(tiny.tiny_gguf(family, 8, tmp_path), tmp_path)
    files, cost = describe_files(directory), read_cost(directory)
    assert (files.format, files.layers, cost.is_consistent) == (
        "gguf",
        8,
        True,
    )
    assert files.tensors_for(0, 4) | files.tensors_for(4, 8) == files.shards.keys()
    assert sum(cost.kv_bytes_per_token) + sum(cost.state_bytes) > 0
    has_experts = any("_exps" in name for name in files.shards)
    assert any(each and each.bytes_each for each in cost.experts) == has_experts


def test_unknown_architecture_tensor_and_metadata_key_are_accepted(tmp_path: Path) -> None:
    def change(writer: GGUFWriter) -> None:
        writer.add_tensor("blk.0.tomorrow.weight", np.ones(4, np.float32))
        writer.add_uint32("new-one.tomorrow", 1)

    file = write_gguf(tmp_path / "a.gguf", change, architecture="new-one")
    assert read_cost(directory_of(file, tmp_path)).layers == 1


def test_choose_yarn_scaling_extends_context_of_qwen3moe_gguf(tmp_path: Path) -> None:
    file = write_gguf(
        tmp_path / "a.gguf", lambda w: w.add_context_length(32768), "qwen2", "qwen3moe"
    )
    yarn = choose_yarn_scaling(ModelConfig.read(directory_of(file, tmp_path)), 65536)
    assert yarn is not None
    assert (yarn.original, yarn.factor) == (32768, 2)


def test_list_files_rejects_pxd_marker_and_links_pointing_outside(tmp_path: Path) -> None:
    directory = directory_of(write_gguf(tmp_path / "a.gguf"), tmp_path)
    with pytest.raises(ModelError, match=r"has \.pxd"):
        list_files(directory)
    (directory / ".pxd").rmdir()
    with pytest.raises(ModelError, match="points outside"):
        list_files(directory)


def test_import_path_raises_checksum_error_for_corrupt_hub_blob(tmp_path: Path) -> None:
    data = write_gguf(tmp_path / "a.gguf").read_bytes()
    blob = tmp_path / "blobs" / hashlib.sha256(data).hexdigest()
    blob.parent.mkdir()
    blob.write_bytes(data[:-64] + bytes(64))
    (tmp_path / "b.gguf").symlink_to(blob)
    with pytest.raises(ChecksumError, match=blob.name):
        import_path(tmp_path / "b.gguf", FileHasher())


def test_manifest_revision_changes_with_modelfile_system_prompt(tmp_path: Path) -> None:
    file, digests = write_gguf(tmp_path / "a.gguf"), []
    for system in "aba":
        imported = import_path(write_ollama(tmp_path, file, system=system), FileHasher())
        digests.append(imported.manifest.revision)
    assert digests[0] == digests[2] != digests[1]


@pytest.mark.parametrize(
    ("name", "size", "other", "belongs"),
    [
        ("mmproj-F16", HIDDEN, "tiny-Q8_0", True),
        ("mmproj-tiny-f16", HIDDEN, "big-Q8_0", True),
        ("tiny.mmproj-Q8_0", HIDDEN, "big-Q8_0", True),
        ("mmproj-model-f16", HIDDEN, "big-Q8_0", False),
        ("mmproj-big-f16", HIDDEN, "tiny-Q8_0", False),
        ("mmproj-F16", 2 * HIDDEN, "tiny-Q8_0", False),
    ],
)
def test_mmproj_file_is_used_only_if_name_and_dimension_match_model(
    tmp_path: Path, name: str, size: int, other: str, belongs: bool
) -> None:
    metadata = {"general.architecture": "clip", "clip.vision.projection_dim": size}
    tiny.write_gguf(tmp_path / f"{name}.gguf", metadata, {"mm.0": (8, size)})
    (tmp_path / f"{other}.gguf").touch()
    files = describe_files(directory_of(write_gguf(tmp_path / "tiny-Q4_K_M.gguf"), tmp_path))
    added = files.tensors_for(0, 1, vision=True) - files.tensors_for(0, 1)
    assert added == ({"mm.0.weight"} if belongs else set())
    assert "not a language model" in why_unusable(str(tmp_path / f"{name}.gguf"))


def _rewritten(how: Callable[[bytes], bytes]) -> Callable[[Path], Path]:
    def damage(file: Path) -> Path:
        file.write_bytes(how(write_gguf(file).read_bytes()))
        return file

    return damage


def _with(change: Callable[[GGUFWriter], object]) -> Callable[[Path], Path]:
    return lambda file: write_gguf(file, change)


def _without_a_part(file: Path) -> Path:
    first = split_gguf(write_gguf(file), 2)
    file.with_name("a-00002-of-00002.gguf").unlink()
    return first


_HUGE_ARRAY = struct.pack("<4sIQQQ1sIIQ", b"GGUF", 3, 0, 1, 1, b"a", 9, 0, 1 << 60)


@pytest.mark.parametrize(
    ("damage", "fault"),
    [
        (_rewritten(lambda data: data[:-100]), "it ends after"),
        (_rewritten(lambda data: data[:500]), "header does not fit"),
        (_rewritten(lambda data: b"<html>" + data), "not a GGUF file"),
        (_rewritten(lambda _: _HUGE_ARRAY), "claims an array"),
        (_with(lambda writer: writer.add_block_count(1 << 30)), "claims 1073741824 layers"),
        (_with(lambda writer: writer.add_string("llama.context_length", "a")), "context_length"),
        (_with(lambda writer: writer.add_token_types([1])), "types for only 1"),
        (_without_a_part, "a-00002-of-00002.gguf"),
        (lambda f: split_gguf(write_gguf(f), 2).with_stem("a-00002-of-00002"), "several parts"),
    ],
)
def test_why_unusable_names_the_defect_of_a_damaged_gguf(
    tmp_path: Path, damage, fault: str
) -> None:
    assert fault in why_unusable(str(damage(tmp_path / "a.gguf")))


def test_random_header_corruption_raises_only_model_error(tmp_path: Path) -> None:
    file, rng = write_gguf(tmp_path / "a.gguf"), np.random.default_rng(0)
    data, size = file.read_bytes(), read_model_header(directory_of(file, tmp_path)).size
    refused = 0
    for number, offset in enumerate(rng.integers(-700, 700, 200) % size):
        file = tmp_path / f"{number}.gguf"
        file.write_bytes(data[:offset] + rng.bytes(1) + data[offset + 1 :])
        try:
            read_cost(directory_of(file, tmp_path))
        except ModelError:
            refused += 1
    assert 0 < refused < 200


def test_sampling_settings_and_named_templates_are_kept(tmp_path: Path) -> None:
    def change(writer: GGUFWriter) -> None:
        writer.add_sampling_temp(0.5)
        writer.add_sampling_penalty_repeat(1.25)
        writer.add_sampling_xtc_probability(0.5)
        writer.add_array("tokenizer.ggml.suppress_tokens", [5])
        writer.add_chat_template([{"name": "tool_use", "template": "tools"}])

    directory = directory_of(write_gguf(tmp_path / "a.gguf", change), tmp_path)
    config = ModelConfig.read(directory)
    assert (config.sampling, config.penalties) == ((0.5, 0.95, 40, 0.05), (1.25, 64))
    assert config.left_out == ("suppress_tokens", "xtc_probability")
    assert read_templates(directory).keys() == {"default", "tool_use"}


def test_non_causal_llada_gguf_is_rejected_as_diffusion_model(tmp_path: Path) -> None:
    file = write_gguf(
        tmp_path / "a.gguf", lambda writer: writer.add_causal_attention(False), architecture="llada"
    )
    with pytest.raises(ModelError, match="it is a diffusion model"):
        directory_of(file, tmp_path)


def test_pooling_type_sets_capabilities_and_embedding_input_ends_in_eos(tmp_path: Path) -> None:
    def pooled(pooling: PoolingType) -> Path:
        def change(writer: GGUFWriter) -> None:
            writer.add_pooling_type(pooling)
            writer.add_add_eos_token(True)

        return directory_of(write_gguf(tmp_path / f"{pooling.name}.gguf", change), tmp_path)

    path = pooled(PoolingType.LAST)
    assert (read_embedding_config(path).pooling, read_capabilities(path)) == (
        "lasttoken",
        ("embedding",),
    )
    assert ChatTokenizer.load(path).encode_input("he", 9, truncate=False).tokens == [256, 257]
    assert "completion" in read_capabilities(pooled(PoolingType.NONE))
    with pytest.raises(ModelError, match="it is a reranker"):
        pooled(PoolingType.RANK)
