"""A test double of an NVIDIA GPU, for a CPU build of PyTorch, whose private parts it uses.

Its tensors say `cuda` and hold real values. It raises where CUDA would: for tensors of two devices
in one operation, and for `.numpy()`. A kernel's fault is raised late, when the host next waits
for the device, and then by all further work. It says nothing about time, memory or CUDA's own
kernels.
"""

import ctypes
import importlib
import sys
from contextlib import contextmanager, nullcontext
from functools import cache
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

NO_KERNEL = {"empty", "empty_like", "empty_strided", "new_empty", "_unsafe_view", "detach_"}
INDEXING = {"index", "index_put_", "_index_put_impl_"}
WAITING = {"_local_scalar_dense", "nonzero", "equal"}
CPU, CUDA = torch.device("cpu"), torch.device("cuda", 0)


class OnCuda(torch.Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, numbers):
        # Views of weights are made in inference mode, but must not be its tensors.
        with torch._C._InferenceMode(False):
            made = torch.Tensor._make_wrapper_subclass(
                cls, numbers.shape, numbers.stride(), numbers.storage_offset(),
                dtype=numbers.dtype, device=CUDA,
            )  # fmt: skip
        made.numbers = numbers
        return made

    def data_ptr(self):
        return self.numbers.data_ptr()

    def __repr__(self):  # transformers formats tensors for messages that it then does not need
        return f"OnCuda({tuple(self.shape)})"

    def tolist(self):
        return self.cpu().tolist()

    @classmethod
    def __torch_dispatch__(cls, op, _types, args=(), kwargs=None):
        raise RuntimeError(f"{op} outside pretend_cuda, or in another thread")


def _unwrap(values, places):
    """Bring arguments to the CPU, and note where they were. This runs for every operation, and is
    several times as fast as PyTorch's `tree_map`."""
    plain = []
    for each in values:
        if (kind := type(each)) is OnCuda:
            places.add("gpu")
            each = each.numbers
        elif kind is list and each and type(each[0]) is not int:
            each = _unwrap(each, places)
        elif kind in (torch.Tensor, torch.nn.Parameter) and each.ndim:
            places.add("host")
        elif kind is torch.device:
            places.add(f"to {each.type}")
            each = CPU
        plain.append(each)
    return plain


def _wrap(found):
    if isinstance(found, list | tuple):
        return (list if type(found) is list else tuple)(map(_wrap, found))
    return OnCuda(found) if isinstance(found, torch.Tensor) else found


@cache
def _describe(op):
    """Its name, whether CUDA makes it of other operations, whether it writes into an argument, and
    whether it starts a kernel."""
    name = op.overloadpacket.__name__
    composite = torch._C._dispatch_has_kernel(op.name()) and op._can_decompose()
    composite &= name != "scaled_dot_product_attention"  # which would ask the GPU for its kernels
    return name, composite, op._schema.is_mutable, not (op.is_view or name in NO_KERNEL)


class _Cuda(TorchDispatchMode):
    _should_skip_dynamo = classmethod(lambda _: False)
    has_fault = is_broken = False

    def fail_kernel(self):
        """Let the kernel that was started last make an illegal memory access."""
        self.has_fault = True

    def synchronize(self, *_):
        if self.has_fault:
            self.is_broken = True
            raise RuntimeError("CUDA error: an illegal memory access was encountered")

    def __torch_dispatch__(self, op, _types, args=(), kwargs=None):
        kwargs, places = kwargs or {}, set()
        if kwargs.get("pin_memory"):  # A CPU build has no allocator for it.
            kwargs = kwargs | {"pin_memory": False}
        plain = _unwrap(args, places)
        options = kwargs and dict(zip(kwargs, _unwrap(kwargs.values(), places), strict=True))
        if "gpu" not in places and "to cuda" not in places:
            return op(*args, **kwargs)
        name, composite, writes, starts_kernel = _describe(op)
        if composite:
            with self:
                return op.decompose(*args, **kwargs)
        if self.has_fault:
            to_host = "to cpu" in places or (name == "copy_" and not args[0].is_cuda)
            if to_host or name in WAITING or (self.is_broken and starts_kernel):
                self.synchronize()
        may_mix = not starts_kernel or name == "copy_" or (name in INDEXING and args[0].is_cuda)
        if {"gpu", "host"} <= places and not may_mix:
            raise RuntimeError(f"{op}: expected all tensors to be on the same device")
        if name == "histc":  # Only CUDA takes integers.
            return OnCuda(op(plain[0].float(), *plain[1:], **options).to(plain[0].dtype))
        result = op(*plain, **options)
        if writes:
            return kwargs.get("out", args[0])
        return result if "to cpu" in places else _wrap(result)


@contextmanager
def pretend_cuda(total=24 << 30, free=23 << 30, integrated=False):
    if sys.platform != "linux":
        pytest.skip("the stand-in for CUDA changes a table in libc10.so")
    # Libraries must not see the stand-in while they are imported.
    importlib.import_module("pxd.backends.torch.loader")
    card = SimpleNamespace(total_memory=total, is_integrated=integrated, major=8, minor=9)
    card.memory_clock_rate = 10_501_000
    card.memory_bus_width = 384
    card.uuid = "00000000-0000-0000-0000-000000000000"
    device = _Cuda()
    answers = {
        "is_available": True, "device_count": 1, "current_device": 0, "_lazy_init": None,
        "current_stream": device, "empty_cache": None, "is_current_stream_capturing": False,
        "mem_get_info": (free, total), "get_device_name": "stand-in",
        "memory_reserved": 0, "memory_allocated": 0, "max_memory_allocated": 0,
        "reset_peak_memory_stats": None, "set_per_process_memory_fraction": None,
        "get_device_properties": card, "get_device_capability": (8, 9),
        "Stream": "a stream", "stream": nullcontext(),
    }  # fmt: skip
    # Indexing asks for a guard of the device; a CPU build has none for CUDA, so lend it the CPU's.
    library = ctypes.CDLL(f"{torch.__path__[0]}/lib/libc10.so")
    guards = (ctypes.c_void_p * 2).in_dll(library, "_ZN3c104impl26device_guard_impl_registryE")
    guards[1], before = guards[0], guards[1]
    torch._C._set_only_lift_cpu_tensors(True)
    torch.__future__.set_overwrite_module_params_on_conversion(True)
    calls = {name: lambda *_, answer=answer, **__: answer for name, answer in answers.items()}
    try:
        with mock.patch.multiple(torch.cuda, synchronize=device.synchronize, **calls), device:
            yield device
    finally:
        guards[1] = before
        torch._C._set_only_lift_cpu_tensors(False)
        torch.__future__.set_overwrite_module_params_on_conversion(False)
