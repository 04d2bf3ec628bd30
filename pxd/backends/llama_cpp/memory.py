"""Finds the KV of full attention within a context's memory, apart from windows and recurrent state.

llama.h edits all three together, but a cached prefix must hold KV alone. Each part implements
`llama_memory_t`, so the functions of llama.h work on it. Only the way to a part needs C++ symbols.

"Memory" is llama.cpp's word for all that a context keeps of past tokens.
"""

import ctypes

from pxd.backends.llama_cpp import internals
from pxd.backends.llama_cpp.internals import ATTENTION_GETTERS, MemoryClass
from pxd.backends.llama_cpp.library import declare, llama

NULL_MEMORY = 0
"""A null `llama_memory_t`. The functions of llama.h accept it, and do nothing."""

_VTABLE_HEADER = 2 * ctypes.sizeof(ctypes.c_void_p)
"""An object points this far into its class's vtable (Itanium C++ ABI, on Linux and macOS)."""


def find_paged_kv(memory: int, *, has_state: bool) -> int | None:
    """Return the `llama_memory_t` of the KV that can be cut at any position.

    That is `NULL_MEMORY` for a model without attention. It is None if sequences can only be copied
    whole, which is assumed of every unknown class.

    Args:
        has_state: Whether `memory` has windows or recurrent state.
    """
    memory_class = _find_class(memory)
    if memory_class in ATTENTION_GETTERS:
        get_attention = declare(ATTENTION_GETTERS[memory_class], ctypes.c_void_p, ctypes.c_void_p)
        return find_paged_kv(get_attention(memory), has_state=False)
    if memory_class == MemoryClass.RECURRENT:
        return NULL_MEMORY
    is_plain = memory_class in (MemoryClass.KV, MemoryClass.DSA)
    return memory if is_plain and not has_state else None


def erase_kv(memory: int | None, sequence: int) -> None:
    """Remove a sequence's KV, and fill the cells that no other sequence has with zeros.

    Some attention kernels multiply masked cells by 0, so a NaN in a free cell reaches all requests.
    """
    memory_class = _find_class(memory) if memory else None
    if memory_class == MemoryClass.KV:
        declare(internals.KV_STATE_CLEAR, None, ctypes.c_void_p, ctypes.c_int32)(memory, sequence)
    for wrapper_class, getter in internals.KV_GETTERS:
        if memory_class == wrapper_class:
            get_part = declare(getter, ctypes.c_void_p, ctypes.c_void_p)
            erase_kv(get_part(memory), sequence)


def can_remove_last_positions(memory: int) -> bool:
    """Whether sequences that are copied only whole can still be shortened, as those of
    Qwen3.8-Flash-Next and DeepSeek V4 can."""
    return _find_class(memory) in (MemoryClass.HYBRID_IDX, MemoryClass.DSV4)


def _find_class(memory: int) -> MemoryClass | None:
    """Return the exact class of a C++ object; None if it is unknown, or the library hides it."""
    # An object's first word points into its class's vtable.
    address = ctypes.c_size_t.from_address(memory).value - _VTABLE_HEADER
    for memory_class in MemoryClass:
        vtable = getattr(llama._lib, memory_class.vtable_symbol, None)
        if vtable and ctypes.cast(vtable, ctypes.c_void_p).value == address:
            return memory_class
    return None
