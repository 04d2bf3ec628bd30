"""The guards around a cut graph, and the traps in llama.cpp that the cutter avoids."""

import ctypes
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

pytest.importorskip("llama_cpp")

from pxd.backends.llama_cpp import graph_cut, structs
from pxd.backends.llama_cpp.context import Batch
from pxd.backends.llama_cpp.dataflow import Cut, Dataflow
from pxd.backends.llama_cpp.graph import Graph
from pxd.backends.llama_cpp.graph_cut import GraphCutter, join_rows, read_token_ids
from pxd.backends.llama_cpp.library import ggml
from pxd.backends.llama_cpp.loader import load_runner
from pxd.backends.llama_cpp.runner import LlamaRunner
from pxd.backends.llama_cpp.struct_check import check_structs
from pxd.backends.llama_cpp.structs import INPUT_FLAG, tensor_at
from pxd.cluster.records import LLAMA_CPP
from pxd.doctor.full.models import write_tiny_model
from pxd.executors.protocol import LoadSpec, ModelRefused, StepRejected
from pxd.request_options import Embed
from pxd.settings import DEMO_MODEL
from scripts.packaging.probe_llama_cpp import compute_split_logits
from tests.backends.llama_cpp.plain import load_stages
from tests.backends.llama_cpp.same_cuts import check_same_cuts
from tests.backends.llama_cpp.tiny import FAMILIES, MLP, NORMS, QWEN3, WIDTH, Family, tiny_gguf
from tests.models.model_directory import make_model_directory
from tests.simulated_card.card import skip_without_card

LAYERS = 12


def load(family: str, root: Path, start: int, end: int, **spec: Any) -> LlamaRunner:
    directory = make_model_directory(tiny_gguf(family, LAYERS, root), root / "linked")
    return load_runner(LoadSpec(path=str(directory), start=start, end=end, **spec), lambda _: None)


@pytest.fixture
def graphs(monkeypatch: pytest.MonkeyPatch) -> list[Graph]:
    """All graphs that were cut. Only the last is valid."""
    recorded: list[Graph] = []
    cut = GraphCutter.cut

    def record(cutter: GraphCutter, graph: Graph) -> None:
        cut(cutter, graph)
        recorded.append(graph)

    monkeypatch.setattr(GraphCutter, "cut", record)
    return recorded


@pytest.mark.parametrize("layers", [(0, 6), (6, LAYERS)], ids=["outputs", "inputs"])
def test_swap_of_two_crossing_tensors_fails_the_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, layers: tuple[int, int]
) -> None:
    find_cut = Dataflow.find_cut

    def swap(dataflow: Dataflow, layer: int) -> Cut | None:
        cut = find_cut(dataflow, layer)
        return cut and cut._replace(crossing=cut.crossing[::-1])

    monkeypatch.setattr(Dataflow, "find_cut", swap)
    with pytest.raises(ModelRefused, match="cross the cut instead of"):
        load("kimi-k3", tmp_path, *layers)


@pytest.mark.parametrize("family", ["deepseek41", "kimi-k3", "inkling"])
def test_same_tensors_cross_on_any_device(tmp_path: Path, family: str) -> None:
    skip_without_card()
    check_same_cuts(tiny_gguf(family, LAYERS, tmp_path))


@pytest.mark.usefixtures("card")
def test_stage_on_a_gpu_keeps_flash_attention(tmp_path: Path, graphs: list[Graph]) -> None:
    context = load("llama", tmp_path, 4, 7).kv_cache.context
    context.decode_dummy_token(0)
    ops = [ggml.ggml_op_name(tensor_at(node).op) for node in graphs[-1].nodes().tolist()]
    assert sum(op.startswith(b"FLASH_ATTN_EXT") for op in ops) == 3


def test_ggml_sees_the_size_of_a_mask_that_only_other_stages_use(
    tmp_path: Path, graphs: list[Graph]
) -> None:
    context = load("gemma3", tmp_path, 1, 3).kv_cache.context  # only layers with windows
    context.decode_dummy_token(0)
    inputs = {leaf for leaf in graphs[-1].leaves().tolist() if tensor_at(leaf).flags & INPUT_FLAG}
    assert sum(b"mask" in tensor_at(leaf).name for leaf in inputs) == 2
    # ggml compares only the operands of nodes with the memory that it has planned for them.
    assert inputs <= {leaf for node in graphs[-1].nodes().tolist() for leaf in tensor_at(node).src}


def test_only_other_stages_weights_are_absent_beside_the_cpus_buffer_type(
    tmp_path: Path, graphs: list[Graph]
) -> None:
    runner = load("llama", tmp_path, 4, 7)
    runner.kv_cache.context.decode_dummy_token(0)
    leaves = [tensor_at(leaf) for leaf in graphs[-1].leaves().tolist()]
    weights = [leaf for leaf in leaves if leaf.name.startswith(b"blk.")]
    assert {weight.name.split(b".")[1] for weight in weights} == {b"4", b"5", b"6"}
    allocated = sum(
        structs.BackendBuffer.from_address(buffer).size
        for buffer in {weight.buffer for weight in weights}
    )
    assert allocated < (tmp_path / "model.gguf").stat().st_size / 3


def test_token_ids_in_rows_are_exact_and_hardly_add_to_their_norm() -> None:
    tokens = np.arange(300_000, dtype=np.int32)
    rows = join_rows([], tokens)
    np.testing.assert_array_equal(read_token_ids(rows, len(tokens)), tokens)
    assert rows.max() < 0.3


def test_any_value_in_a_row_gives_a_valid_token_id() -> None:
    rows = np.array([[np.nan], [np.inf], [-1], [1], [3e38]], np.float32)
    assert set(read_token_ids(rows, 10).tolist()) <= set(range(10))


@pytest.mark.parametrize("length", [4, 100, -1], ids=["count", "spans", "values"])
def test_truncated_state_of_a_stage_is_refused(tmp_path: Path, length: int) -> None:
    context = load("qwen35", tmp_path, 4, 8).kv_cache.context
    context.decode_dummy_token(0)
    with pytest.raises(RuntimeError, match="a saved sequence"):
        context.load(0, context.save(0)[:length])


def test_installers_probe_notices_a_restore_that_copies_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write_tiny_model(DEMO_MODEL, 2, LLAMA_CPP, tmp_path).path
    assert list(compute_split_logits(path, 2))
    monkeypatch.setattr(ggml, "ggml_backend_tensor_set_n", lambda *_: None)
    with pytest.raises(SystemExit, match="restore"):
        list(compute_split_logits(path, 2))


def test_embedding_from_a_split_lfm2_fails_without_a_crash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    norms = {"output_norm": (), "token_embd_norm": (WIDTH,)}
    convolution = {
        "shortconv.conv": (3, WIDTH),
        "shortconv.in_proj": (WIDTH, 3 * WIDTH),
        "shortconv.out_proj": (WIDTH, WIDTH),
    }
    lfm2 = Family(
        "lfm2",
        (LAYERS,),
        lambda i: QWEN3 if i % 2 else NORMS | MLP | convolution,
        {"shortconv.l_cache": 3, "attention.head_count_kv": lambda i: i % 2},
        norms,
    )
    monkeypatch.setitem(FAMILIES, "lfm2", lfm2)
    pipeline, _ = load_stages(tiny_gguf("lfm2", LAYERS, tmp_path), LAYERS, (6,))
    with pytest.raises(StepRejected, match="no embeddings"):
        pipeline.step([(1, 0, [5, 6, 7], 1)], tasks={1: Embed("mean")})
    assert pipeline.step([(2, 0, [5, 6, 7], 1)])


def test_exception_in_a_callback_ends_the_process() -> None:
    program = """
import ctypes, resource
from pxd.backends.llama_cpp.library import abort_on_error
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
ctypes.CFUNCTYPE(None)(abort_on_error()(lambda: 1 / 0))()
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=120)
    assert ended.returncode < 0
    assert b"ZeroDivisionError" in ended.stderr


@pytest.mark.parametrize(
    ("name", "c_name"),
    [
        ("GgmlTensor", "ggml_tensor"),
        ("CGraph", "ggml_cgraph"),
        ("BackendBuffer", "ggml_backend_buffer"),
        ("BackendBufferType", "ggml_backend_buffer_type"),
    ],
)
def test_struct_that_has_lost_any_field_is_refused_by_name(
    monkeypatch: pytest.MonkeyPatch, name: str, c_name: str
) -> None:
    fields = getattr(structs, name)._fields_
    for index in range(len(fields) - 1):
        shifted = (*fields[:index], ("lost", ctypes.c_void_p), *fields[index:])
        monkeypatch.setattr(structs, name, type(name, (ctypes.Structure,), {"_fields_": shifted}))
        with pytest.raises(ImportError, match=f"in {c_name};"):
            check_structs(ggml)


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        ("none", ""),
        ("stale-input", r"decoding differs from prefill by \d+\.\d%"),
        ("nan", ""),  # The self-test repeats that with real tokens.
    ],
)
def test_load_finds_a_graph_that_is_wrong_only_for_single_tokens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, expected: str
) -> None:
    write = GraphCutter.write

    def write_wrongly(cutter: GraphCutter, rows: np.ndarray) -> None:
        if len(rows) > 1 or fault == "none":
            write(cutter, rows)
        elif fault == "nan":
            write(cutter, rows * np.nan)

    monkeypatch.setattr(GraphCutter, "write", write_wrongly)
    runner = load("llama", tmp_path, 4, 8)
    assert re.fullmatch(expected, runner.config.decode_mismatch)


def run_stage(family, root, num_tokens):
    context = load(family, root, 4, 8).kv_cache.context
    rows = np.random.default_rng(0).normal(size=(num_tokens, context.input_width))
    zeros = np.zeros(num_tokens, np.int32)
    positions = np.arange(num_tokens, dtype=np.int32)
    return context, context.decode(Batch(rows.astype(np.float32), positions, zeros, zeros > 0))


def list_scaling_ops(graph):
    nodes = map(tensor_at, graph.nodes().tolist())
    named = [node for node in nodes if node.name.startswith(b"ffn_moe_weighted")]
    return [ggml.ggml_op_name(node.op) for node in named if not node.view_src]


@pytest.mark.parametrize("num_tokens", [1, 40])
@pytest.mark.parametrize("family", ["qwen35moe", "gpt-oss"])
def test_faster_scaling_of_experts_on_a_cpu_changes_no_value(
    tmp_path, monkeypatch, graphs, family, num_tokens
):
    _context, values = run_stage(family, tmp_path, num_tokens)
    assert list_scaling_ops(graphs[-1]) == [b"OUT_PROD"] * 4
    monkeypatch.setattr(graph_cut, "replace_expert_scalings", lambda *_: None)
    _context, expected = run_stage(family, tmp_path, num_tokens)
    assert list_scaling_ops(graphs[-1]) == [b"MUL"] * 4
    np.testing.assert_array_equal(values, expected)


@pytest.mark.usefixtures("card")
def test_a_gpu_keeps_its_own_scaling_of_experts(tmp_path, graphs):
    context = load("qwen35moe", tmp_path, 4, 8).kv_cache.context
    context.decode_dummy_token(0)
    assert list_scaling_ops(graphs[-1]) == [b"MUL"] * 4
