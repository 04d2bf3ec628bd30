"""What the loader makes of options, and of files that are wrong."""

from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
import trio

pytest.importorskip("llama_cpp")

from pxd.backends.llama_cpp import library
from pxd.backends.llama_cpp.describe import describe
from pxd.backends.llama_cpp.library import capture_log
from pxd.backends.llama_cpp.loader import load_runner
from pxd.backends.llama_cpp.model import LlamaModel, _load, estimate_weight_bytes, simulate
from pxd.cluster.records import Device
from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.executors.ready_executors import ReadyExecutors
from pxd.executors.worker_process import open_executor
from pxd.machine.process.memory import resident_bytes
from pxd.model_options import ModelVariant
from pxd.models.formats.gguf import read_header
from pxd.models.gguf.directory import LAZY_TABLE
from tests.backends.llama_cpp.plain import PlainLlama, load_stages
from tests.backends.llama_cpp.tiny import tiny_gguf
from tests.backends.pipeline import new_engine
from tests.models.gguf_files import directory_of
from tests.simulated_card.shapes import write_header

TOKENS = list(range(40, 90))


@pytest.mark.parametrize("family", ["qwen3", "qwen3moe", "qwen35moe"])
def test_scaled_context_matches_a_gguf_with_yarn_metadata(tmp_path: Path, family: str) -> None:
    context = 262_144 if family == "qwen35moe" else 32_768
    yarn = {"type": "yarn", "factor": 2.0, "original_context_length": context}
    plain = {"context_length": context}
    stated = plain | {f"rope.scaling.{key}": value for key, value in yarn.items()}
    file, scaled = (
        tiny_gguf(family, 8, tmp_path / str(len(each)), each) for each in (plain, stated)
    )
    pipeline, logits = load_stages(file, 8, [4], ModelVariant(scaled_context=2 * context))
    pipeline.step([(1, 0, TOKENS, 1)])
    np.testing.assert_array_equal(logits, [PlainLlama(scaled).decode(TOKENS)])
    assert not np.array_equal(logits, [PlainLlama(file).decode(TOKENS)])


def test_a_whole_model_builds_no_tokenizer_and_computes_the_same(tmp_path: Path) -> None:
    file = tiny_gguf("qwen3", 8, tmp_path)
    pipeline, logits = load_stages(file, 8, [])
    pipeline.step([(1, 0, TOKENS, 1)])
    np.testing.assert_array_equal(logits, [PlainLlama(file).decode(TOKENS)])
    assert LlamaModel([file]).has_tokenizer
    assert not LlamaModel([file], like=simulate(read_header(file))).has_tokenizer


def test_only_the_routed_experts_of_a_stages_first_layers_go_to_the_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, moved = tiny_gguf("qwen35moe", 16, tmp_path), set()

    def load(source: Any, params: Any) -> Any:
        with capture_log() as messages:
            pointer = _load(source, params)
        moved.update(line.split()[1] for line in messages.lines if "overridden to CPU" in line)
        return pointer

    monkeypatch.setattr("pxd.backends.llama_cpp.model._load", load)
    spec = LoadSpec(path=str(directory_of(file, tmp_path)), start=4, end=16, host_layers=2)
    new_engine("llama.cpp").load(spec, lambda _: None)
    parts = ("up", "gate", "down")
    assert moved == {f"blk.{n}.ffn_{part}_exps.weight" for n in (4, 5) for part in parts}
    header = read_header(file)
    saved = estimate_weight_bytes(header, range(0), on_gpu=True) - estimate_weight_bytes(
        header, range(4, 6), on_gpu=True
    )
    assert saved == sum(header.tensors[name].nbytes for name in moved)


def test_a_lazy_table_takes_no_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    header = read_header(tiny_gguf("qwen4exp", 8, tmp_path / "tiny"))
    table = header.tensors[LAZY_TABLE]._replace(shape=(32, 80_000_000))
    header = header._replace(tensors={**header.tensors, LAZY_TABLE: table})
    path = directory_of(write_header(header, tmp_path / "sparse.gguf"), tmp_path)
    description = describe(path)
    assert description.lazy_bytes == table.nbytes
    assert description.embedding_bytes < 1 << 20

    monkeypatch.setattr("pxd.backends.llama_cpp.loader.free_memory", lambda: 2 << 30)
    resident = resident_bytes()
    runners = [
        load_runner(LoadSpec(path=str(path), start=start, end=end), lambda _: None)
        for start, end in ((0, 8), (0, 4), (4, 8))
    ]
    assert resident_bytes() - resident < table.nbytes // 10, runners


@pytest.mark.parametrize(
    ("settings", "fault"),
    [
        ({"feed_forward_length": 64}, "ffn_gate.weight' has wrong shape"),
        ({"expert_count": 2, "expert_used_count": 3}, "llama.cpp aborted: .*n_expert_used"),
    ],
    ids=["refused", "aborted"],
)
async def test_describe_names_the_fault_of_a_file_llama_cpp_cannot_load(
    tmp_path: Path, nursery: trio.Nursery, settings: dict[str, int], fault: str
) -> None:
    path = directory_of(tiny_gguf("llama", 2, tmp_path, settings), tmp_path)
    devices = [Device(executors=("llama.cpp",))]
    executors = ReadyExecutors(devices, lambda kind, _: open_executor(kind), tmp_path, nursery)
    with pytest.raises(ExecutorError, match=fault):
        await executors.describe(path)


@pytest.mark.parametrize(
    ("beyond_ram", "gpu_free", "expected"),
    [
        pytest.param(-10, 90, 20, id="shares-the-ram"),
        pytest.param(80, 110, 100, id="strix-halo"),
        pytest.param(80, 0, 0, id="strix-halo-full"),
    ],
)
def test_integrated_gpu_free_memory_adds_its_carve_out_to_available_ram(
    monkeypatch: pytest.MonkeyPatch, beyond_ram: int, gpu_free: int, expected: int
) -> None:
    gpu_total = psutil.virtual_memory().total + beyond_ram
    monkeypatch.setattr(library, "find_gpus", lambda: [1])
    monkeypatch.setattr(library, "has_dedicated_vram", lambda: False)
    monkeypatch.setattr(library, "device_memory", lambda _: (gpu_free, gpu_total))
    monkeypatch.setattr(library, "available_host_memory", lambda: 20)
    assert library.free_memory() == expected
