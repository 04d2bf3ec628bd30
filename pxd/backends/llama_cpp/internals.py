"""Lists the C++ names and log lines that pxd uses, none of which llama.cpp promises to keep.

scripts/packaging/probe_llama_cpp.py rejects a build in which they differ. Names are mangled by the
Itanium C++ ABI, on Linux and macOS alike.
"""

import re
from enum import StrEnum

# A context's sizes are read from what llama.cpp logs while it creates the context.
CACHE_SIZE_LOG = re.compile(r"[:,] size = +([\d.]+) MiB")
COMPUTE_BUFFER_LOG = re.compile(r"(\S+) compute buffer size = *([\d.]+) MiB")

KV_STATE_CLEAR = "_ZN14llama_kv_cache11state_clearEi"
GRAPH_RESULT = "_ZN13llama_context15get_gf_res_prevEv"
GRAPH_SCHEDULER = "_ZNK13llama_context9get_schedEv"
RESERVE_OUTPUTS = "_ZN13llama_context14output_reserveEi"
MTMD_MEMORY_USAGE = "_Z21mtmd_get_memory_usagePKc19mtmd_context_params"


class MemoryClass(StrEnum):
    """The implementations of `llama_memory_t` that pxd tells apart.

    `iswa` is interleaved sliding-window attention, and `dsa` and `msa` are sparse attention.
    """

    KV = "llama_kv_cache"
    ISWA = "llama_kv_cache_iswa"
    DSA = "llama_kv_cache_dsa"
    DSA_ISWA = "llama_kv_cache_dsa_iswa"
    MSA = "llama_kv_cache_msa"
    DSV4 = "llama_kv_cache_dsv4"
    RECURRENT = "llama_memory_recurrent"
    HYBRID = "llama_memory_hybrid"
    HYBRID_ISWA = "llama_memory_hybrid_iswa"
    HYBRID_IDX = "llama_memory_hybrid_idx"

    @property
    def vtable_symbol(self) -> str:
        return f"_ZTV{len(self)}{self}"


ATTENTION_GETTERS = {
    MemoryClass.HYBRID: "_ZNK19llama_memory_hybrid12get_mem_attnEv",
    MemoryClass.HYBRID_ISWA: "_ZNK24llama_memory_hybrid_iswa12get_mem_attnEv",
    MemoryClass.ISWA: "_ZNK19llama_kv_cache_iswa8get_baseEv",
    MemoryClass.DSA_ISWA: "_ZNK23llama_kv_cache_dsa_iswa7get_dsaEv",
}
"""The classes that wrap several memories, each with the method that leads to full attention."""
KV_GETTERS = (
    *ATTENTION_GETTERS.items(),
    (MemoryClass.ISWA, "_ZNK19llama_kv_cache_iswa7get_swaEv"),
    (MemoryClass.DSA_ISWA, "_ZNK23llama_kv_cache_dsa_iswa7get_swaEv"),
    (MemoryClass.DSA, "_ZNK18llama_kv_cache_dsa7get_mlaEv"),
    (MemoryClass.DSA, "_ZNK18llama_kv_cache_dsa7get_lidEv"),
    (MemoryClass.MSA, "_ZNK18llama_kv_cache_msa8get_baseEv"),
    (MemoryClass.MSA, "_ZNK18llama_kv_cache_msa7get_idxEv"),
    (MemoryClass.DSV4, "_ZNK19llama_kv_cache_dsv47get_rawEv"),
    (MemoryClass.HYBRID_IDX, ATTENTION_GETTERS[MemoryClass.HYBRID]),
    (MemoryClass.HYBRID_IDX, "_ZNK23llama_memory_hybrid_idx11get_mem_idxEv"),
)
"""The methods that lead to all KV, also that of windows and indexers."""

SYMBOLS = (
    KV_STATE_CLEAR,
    GRAPH_RESULT,
    GRAPH_SCHEDULER,
    RESERVE_OUTPUTS,
    MTMD_MEMORY_USAGE,
    *(memory_class.vtable_symbol for memory_class in MemoryClass),
    *(getter for _, getter in KV_GETTERS),
)
