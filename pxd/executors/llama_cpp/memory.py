"""Finds the KV of full attention within a context's memory, apart from windows and recurrent state.

llama.h edits all three together, but a cached prefix must hold KV alone. Each part implements
`llama_memory_t`, so the functions of llama.h work on it. Only the way to a part needs C++ symbols.

"Memory" is llama.cpp's word for all that a context keeps of past tokens. In its class names, `iswa`
is interleaved sliding-window attention, and `dsa` is DeepSeek's sparse attention.
"""

import ctypes

from pxd.executors.llama_cpp.library import declare, llama

NULL_MEMORY = 0
"""A null `llama_memory_t`. The functions of llama.h accept it, and do nothing."""

_ATTENTION_GETTERS = {
    "llama_memory_hybrid": "get_mem_attn",
    "llama_memory_hybrid_iswa": "get_mem_attn",
    "llama_kv_cache_iswa": "get_base",
    "llama_kv_cache_dsa_iswa": "get_dsa",
}
"""The classes that wrap several memories, each with the method that leads to full attention."""
_VTABLE_HEADER = 2 * ctypes.sizeof(ctypes.c_void_p)
"""An object points this far into its class's vtable (Itanium C++ ABI, on Linux and macOS)."""


def find_paged_kv(memory: int, *, has_state: bool) -> int | None:
    """Return the `llama_memory_t` of the KV that can be cut at any position.

    That is `NULL_MEMORY` for a model without attention. It is None if sequences can only be copied
    whole, which is assumed of every unknown class.

    Args:
        has_state: Whether `memory` has windows or recurrent state.
    """
    for name, getter in _ATTENTION_GETTERS.items():
        if _is_instance(memory, name):
            attention = _call_getter(memory, name, getter)
            return find_paged_kv(attention, has_state=False)
    if _is_instance(memory, "llama_memory_recurrent"):
        return NULL_MEMORY
    is_plain = _is_instance(memory, "llama_kv_cache") or _is_instance(memory, "llama_kv_cache_dsa")
    return memory if is_plain and not has_state else None


def can_remove_last_positions(memory: int) -> bool:
    """Whether sequences that are copied only whole can still be shortened, as those of
    Qwen3.8-Flash-Next and DeepSeek V4 can."""
    classes = ("llama_memory_hybrid_idx", "llama_kv_cache_dsv4")
    return any(_is_instance(memory, name) for name in classes)


def _call_getter(this: int, class_name: str, method: str) -> int:
    """Call the C++ method `class_name::method() const`, which returns a pointer."""
    mangled_name = f"_ZNK{len(class_name)}{class_name}{len(method)}{method}Ev"
    pointer: int = declare(mangled_name, ctypes.c_void_p, ctypes.c_void_p)(this)
    return pointer


def _is_instance(pointer: int, class_name: str) -> bool:
    """Whether a C++ object has exactly this class. False if the library hides the class."""
    # `_ZTV…` is the mangled name of a class's vtable, to which an object's first word points.
    vtable = getattr(llama._lib, f"_ZTV{len(class_name)}{class_name}", None)
    address = ctypes.cast(vtable, ctypes.c_void_p).value if vtable else None
    if address is None:
        return False
    return ctypes.c_void_p.from_address(pointer).value == address + _VTABLE_HEADER
