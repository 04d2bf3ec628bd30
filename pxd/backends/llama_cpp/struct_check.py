"""Compares `structs.py` with the installed ggml, before pxd writes into any of its structs.

ggml's public functions make a sample of each struct, whose fields must then have the known values.
No pointer in a sample is followed, so a wrong declaration cannot crash the check.
"""

import ctypes
from typing import Any

from pxd.backends.llama_cpp import structs

_F32 = 0  # GGML_TYPE_F32
_ADDRESS = 1 << 20  # arbitrary, and never accessed
_SIZE = 4096


def check_structs(ggml: Any) -> None:
    """Raise `ImportError` with the names of the structs that differ in the library `ggml`."""
    registry = structs.BackendRegistry.from_address(ggml.ggml_backend_reg_by_name(b"CPU"))
    arena = ggml.ggml_init(structs.InitParams(mem_size=1 << 20, no_alloc=True))
    buffer = ggml.ggml_backend_cpu_buffer_from_ptr(_ADDRESS, _SIZE)
    matches = {
        "GGML_BACKEND_API_VERSION": registry.api_version == structs.BACKEND_API_VERSION,
        "ggml_tensor": _tensor_matches(ggml, arena, buffer),
        "ggml_cgraph": _graph_matches(ggml, arena),
        "ggml_backend_buffer": _buffer_matches(ggml, buffer),
        "ggml_backend_buffer_type": _buffer_type_matches(ggml),
    }
    ggml.ggml_backend_buffer_free(buffer)
    ggml.ggml_free(arena)
    if names := ", ".join(name for name, is_same in matches.items() if not is_same):
        raise ImportError(f"this llama.cpp differs from pxd's in {names}; install pxd again")


def _tensor_matches(ggml: Any, arena: int, buffer: int) -> bool:
    matrix = ggml.ggml_new_tensor_2d(arena, _F32, 3, 5)
    ggml.ggml_set_input(matrix)
    ggml.ggml_backend_tensor_alloc(buffer, matrix, _ADDRESS)
    address = ggml.ggml_transpose(arena, matrix)
    leaf = structs.GgmlTensor.from_address(matrix)
    view = structs.GgmlTensor.from_address(address)
    return bool(
        (leaf.buffer, leaf.op, leaf.flags) == (buffer, 0, structs.INPUT_FLAG)
        and view.ne[:] == [5, 3, 1, 1]
        and view.nb[:] == [12, 4, 60, 60]
        and view.op != 0
        and view.src[0] == view.view_src == matrix
        and view.data == _ADDRESS
        and view.name == ggml.ggml_get_name(address)
    )


def _graph_matches(ggml: Any, arena: int) -> bool:
    factors = [ggml.ggml_new_tensor_2d(arena, _F32, 1, 1) for _ in range(2)]
    address = ggml.ggml_new_graph(arena)
    ggml.ggml_build_forward_expand(address, ggml.ggml_mul_mat(arena, *factors))
    graph = structs.CGraph.from_address(address)
    return bool(
        (graph.n_nodes, graph.n_leafs) == (1, 2)
        and graph.nodes == ggml.ggml_graph_nodes(address)
        and graph.leafs == graph.nodes + graph.size * ctypes.sizeof(ctypes.c_void_p)
    )


def _buffer_matches(ggml: Any, address: int) -> bool:
    buffer = structs.BackendBuffer.from_address(address)
    functions = {"get_base", "memset_tensor", "set_tensor", "get_tensor", "cpy_tensor", "clear"}
    return bool(
        _non_null_fields(buffer) == {*functions, "buft", "context", "size"}
        and buffer.buft == ggml.ggml_backend_buffer_get_type(address)
        and buffer.size == _SIZE
    )


def _buffer_type_matches(ggml: Any) -> bool:
    cpu_type = structs.BackendBufferType.from_address(ggml.ggml_backend_cpu_buffer_type())
    sample = structs.BackendBufferType(device=_ADDRESS)
    return bool(
        _non_null_fields(cpu_type) == {"get_name", "alloc_buffer", "get_alignment", "is_host"}
        and ggml.ggml_backend_buft_get_device(ctypes.byref(sample)) == _ADDRESS
    )


def _non_null_fields(struct: ctypes.Structure) -> set[str]:
    return {name for name, *_ in struct._fields_ if getattr(struct, name)}
