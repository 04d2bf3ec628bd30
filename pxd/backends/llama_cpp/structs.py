"""Declares ggml's structs, with the field names of its headers.

`CGraph` is from ggml-impl.h, and the buffers and the registry are from ggml-backend-impl.h. Those
headers are private, and may change with any release. `struct_check.py` notices if they have.
"""

import ctypes
from ctypes import c_bool, c_char_p, c_int, c_int32, c_int64, c_size_t, c_void_p

BACKEND_API_VERSION = 3
INPUT_FLAG = 1  # GGML_TENSOR_FLAG_INPUT
TENSOR_ALIGNMENT = 16  # GGML_MEM_ALIGN


class GgmlTensor(ctypes.Structure):
    """The beginning of `ggml_tensor`."""

    _fields_ = (
        ("type", c_int),
        ("buffer", c_void_p),
        ("ne", c_int64 * 4),  # the shape, innermost dimension first
        ("nb", c_size_t * 4),  # the strides in bytes
        ("op", c_int),
        ("op_params", c_int32 * 16),
        ("flags", c_int32),
        ("src", c_void_p * 10),  # the operands
        ("view_src", c_void_p),  # the tensor whose memory this one is a view of
        ("view_offs", c_size_t),
        ("data", c_void_p),
        ("name", ctypes.c_char * 64),
    )


tensor_at = GgmlTensor.from_address


class CGraph(ctypes.Structure):
    """The beginning of `ggml_cgraph`."""

    _fields_ = (
        ("size", c_int),  # the capacity of `nodes`, and of `leafs`
        ("n_nodes", c_int),
        ("n_leafs", c_int),
        ("nodes", c_void_p),
        ("grads", c_void_p),
        ("grad_accs", c_void_p),
        ("leafs", c_void_p),
    )


class BackendBufferType(ctypes.Structure):
    """`ggml_backend_buffer_type`. The fields before `device` are the functions of its `iface`."""

    _fields_ = (
        ("get_name", c_void_p),
        ("alloc_buffer", c_void_p),
        ("alloc_buffer_n", c_void_p),
        ("get_alignment", c_void_p),
        ("get_max_size", c_void_p),
        ("get_alloc_size", c_void_p),
        ("get_alloc_size_n", c_void_p),
        ("is_host", c_void_p),
        ("device", c_void_p),
        ("context", c_void_p),
    )


class BackendBuffer(ctypes.Structure):
    """The beginning of `ggml_backend_buffer`. The fields before `buft` are its functions."""

    _fields_ = (
        ("free_buffer", c_void_p),
        ("get_base", c_void_p),
        ("init_tensor", c_void_p),
        ("memset_tensor", c_void_p),
        ("set_tensor", c_void_p),
        ("get_tensor", c_void_p),
        ("set_tensor_2d", c_void_p),
        ("get_tensor_2d", c_void_p),
        ("cpy_tensor", c_void_p),
        ("clear", c_void_p),
        ("reset", c_void_p),
        ("set_tensor_n", c_void_p),
        ("get_tensor_n", c_void_p),
        ("cpy_tensor_n", c_void_p),
        ("buft", c_void_p),
        ("context", c_void_p),
        ("size", c_size_t),
    )


class BackendRegistry(ctypes.Structure):
    """The beginning of `ggml_backend_reg`."""

    _fields_ = (("api_version", c_int),)


class DeviceProperties(ctypes.Structure):
    """`ggml_backend_dev_props`."""

    _fields_ = (
        ("name", c_char_p),
        ("description", c_char_p),
        ("memory_free", c_size_t),
        ("memory_total", c_size_t),
        ("type", c_int),
        ("device_id", c_char_p),
        ("caps", c_bool * 32),
    )


class InitParams(ctypes.Structure):
    """`ggml_init_params`."""

    _fields_ = (("mem_size", c_size_t), ("mem_buffer", c_void_p), ("no_alloc", c_bool))


class TypeTraits(ctypes.Structure):
    """The beginning of `ggml_type_traits`."""

    _fields_ = (
        ("type_name", c_char_p),
        ("blck_size", c_int64),
        ("blck_size_interleave", c_int64),
        ("type_size", c_size_t),
        ("is_quantized", c_bool),
        ("to_float", ctypes.CFUNCTYPE(None, c_void_p, c_void_p, c_int64)),
    )


class ThreadPoolParams(ctypes.Structure):
    """Room for `ggml_threadpool_params`, which only ggml reads and writes."""

    _fields_ = (("opaque", ctypes.c_uint64 * 128),)
